"""A classifier on sentence embeddings as a transformers model. The library has no such class, so an export brings it.

Imports torch and transformers.
"""

from pathlib import Path
from typing import Any

from torch import Tensor, nn
from transformers import AutoConfig, AutoModel, PreTrainedConfig, PreTrainedModel
from transformers.modeling_outputs import SequenceClassifierOutput

from peer.export.bundle import bundle
from peer.tasks.pretrained.model import SentenceClassifier, embedded

MODULE = "sentence_classifier"
ABOUT = """A linear layer on sentence embeddings, as a model of the transformers library.

Murmuration wrote this file from its own source (Apache License 2.0).
"""


class SentenceConfig(PreTrainedConfig):  # type: ignore[no-untyped-call]
    """`embedder` is the configuration of the pretrained model, and `pooling` is a key of `POOLS`."""

    model_type = "sentence-classifier"

    def __init__(self, embedder: dict[str, Any] | None = None, pooling: str = "mean_tokens", **others: Any) -> None:
        self.embedder, self.pooling = embedder or {}, pooling
        super().__init__(**others)


class SentenceModel(PreTrainedModel):  # type: ignore[no-untyped-call]
    """Returns the logits of the classes in `config.id2label`."""

    config_class = SentenceConfig

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        embedder: Any = AutoConfig.for_model(**config.embedder)
        loader: Any = AutoModel
        self.encoder = loader.from_config(embedder)
        if getattr(self.encoder, "pooler", None) is not None:
            self.encoder.pooler = None
        self.classifier = nn.Linear(embedder.hidden_size, config.num_labels)
        self.post_init()  # type: ignore[no-untyped-call]

    def forward(self, attention_mask: Tensor, labels: Tensor | None = None, **tokens: Any) -> Any:
        tokens_NTE = self.encoder(attention_mask=attention_mask, **tokens).last_hidden_state
        scores = self.classifier(embedded(tokens_NTE, attention_mask, self.config.pooling))
        loss: Any = None if labels is None else nn.functional.cross_entropy(scores, labels)
        return SequenceClassifierOutput(loss=loss, logits=scores)


def write_definition(model: SentenceClassifier, classes: tuple[str, ...], folder: Path) -> None:
    """Write the configuration and the code with which transformers loads the weights of `model`."""
    encoder: Any = model.encoder
    SentenceConfig(
        {name: value for name, value in encoder.config.to_dict().items() if not name.startswith("_")},
        model.pooling,
        id2label=dict(enumerate(classes)),
        label2id={name: number for number, name in enumerate(classes)},
        architectures=[SentenceModel.__name__],
        auto_map={
            "AutoConfig": f"{MODULE}.{SentenceConfig.__name__}",
            "AutoModelForSequenceClassification": f"{MODULE}.{SentenceModel.__name__}",
        },
    ).save_pretrained(folder)
    (folder / f"{MODULE}.py").write_text(bundle(__name__, [SentenceModel.__name__], {}, ABOUT), encoding="utf-8")
