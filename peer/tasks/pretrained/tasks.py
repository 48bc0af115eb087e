"""The tasks `images`, `language` and `text`, which start from a pretrained model of the transformers library."""

from collections.abc import Iterable, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import msgspec

from peer.config.column_map import SwarmColumn
from peer.errors import ConfigError
from peer.tasks.prompts import ask_column, ask_texts
from peer.train.batches import FEATURES, LABELS, Answers, default_loss
from peer.train.local_task import Ask, LocalConfig, LocalTask, TaskTraits, note
from topology.registry import ComponentSpec

if TYPE_CHECKING:
    from torch import Tensor, nn

    from peer.readers.media import ImageFile


Part = Literal["lora", "head", "all"]
ModelName = Annotated[
    str, msgspec.Meta(min_length=1, description="Name of the model on Hugging Face, or a folder beside swarm.toml.")
]
Revision = Annotated[
    str, msgspec.Meta(description="Commit of the model on Hugging Face, so that all members have the same weights.")
]
TRAIN = (
    "The part that is trained and sent. lora: small adapters and the last layers. head: the last layers. all: the whole"
    " model, in small local steps."
)
Train = Annotated[Part, msgspec.Meta(description=TRAIN)]
Rank = Annotated[
    int, msgspec.Meta(ge=1, le=1024, description="Rank of the LoRA adapters. More: they learn more, and are larger.")
]
Base = Literal["float32", "bfloat16", "4bit"]


class PretrainedConfig(LocalConfig, frozen=True, kw_only=True):
    """Parameters that make a large model fit into memory."""

    base: Base = "float32"
    """Format of the frozen weights. bfloat16: half of the memory. 4bit: an eighth for linear layers; needs
    bitsandbytes. Trained weights stay float32."""
    checkpointing: bool = False
    """Compute activations again in the backward pass. Less memory, slower steps."""

    def __post_init__(self) -> None:
        if self.base != "float32" and getattr(self, "train", "") == "all":
            raise ValueError(f'base = "{self.base}" is for frozen weights, and train = "all" has none; use "lora"')


class PretrainedTask(LocalTask):
    """A task whose model starts from pretrained weights.

    Its `Config` is a `PretrainedConfig` with `model`, `revision`, `train` and `rank`.
    """

    is_conventional = True

    kind: ClassVar[str]
    """The transformers class that loads the model."""

    embedding: ClassVar[Mapping[str, str]] = {}
    """Parameters that give the last layer good embeddings, for methods without gradient steps."""

    few_steps: ClassVar[ComponentSpec] = ComponentSpec("between", {"least": 10, "most": 200})
    """The default step count if only a small part is sent. `most` limits the drift between devices' classes."""

    traits = TaskTraits(is_pretrained=True)

    suits_bfloat16 = True

    config: Any

    @classmethod
    def step_count_for(cls, params: Mapping[str, Any]) -> ComponentSpec:
        """Allow more local steps if each exchange sends the whole model."""
        return PretrainedTask.few_steps if params.get("train") == "all" else cls.few_steps

    @classmethod
    def step_for(cls, params: Mapping[str, Any]) -> ComponentSpec:
        """Use a small learning rate for the whole model, so that it does not forget, and a large one for one layer."""
        rate = {"all": 5e-5, "sentence": 0.01}.get(params.get("train", ""))
        return cls.step if rate is None else ComponentSpec("adam", {"lr": rate})

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self._frozen: nn.Module | None = None
        self.classes = getattr(config, "classes", ())

    @cached_property
    def processor(self) -> Any:
        from peer.tasks.pretrained.model import load_processor

        return load_processor("AutoTokenizer", self.config.model, self.config.revision)

    @property
    def keeps_features(self) -> bool:
        """Whether only the last layer is trained, so the outputs of the frozen layers can be cached."""
        return False

    def model(self) -> nn.Module:
        from peer.tasks.pretrained.model import last_layers

        model = self.load()
        self._frozen = model if self.keeps_features and len(last_layers(model)) == 1 else None
        return model

    def load(self) -> nn.Module:
        """Load the pretrained model, with new last layers or adapters."""
        from peer.tasks.pretrained.model import load_pretrained

        return load_pretrained(self.kind, self.config, self.classes)

    def in_float32(self, model: nn.Module) -> nn.Module:
        """Return `model` on a base in float32, for an export. Quantized layers get their original weights."""
        wide = type(self)(msgspec.structs.replace(self.config, base="float32")).load()
        floats = {name: tensor for name, tensor in model.state_dict().items() if tensor.is_floating_point()}
        wide.load_state_dict(floats, strict=False)
        return wide.eval()

    def with_features(self, samples: Any) -> Any:
        """Wrap an indexable set so that it caches its features, if only the last layer is trained."""
        from peer.tasks.pretrained.model import FeatureSet

        return FeatureSet(samples, self.collate, lambda: self._frozen) if self.keeps_features else samples

    def described(self, path: str, *, is_new: bool) -> Iterable[str]:  # noqa: ARG002  the interface
        """Return lines that show a user what is read from `path`. Raises `ConfigError` for unusable data.

        If the swarm `is_new`, the user can still choose another model.
        """
        return ()

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        if FEATURES not in batch:
            return super().loss(model, batch)
        scores, labels = self.answers(model, batch)
        assert labels is not None, "a batch to learn from"
        return default_loss(scores, labels)

    def answers(self, model: nn.Module, batch: Any) -> Answers:
        if FEATURES not in batch:
            return super().answers(model, batch)
        from peer.tasks.pretrained.model import last_layers

        (last,) = last_layers(model).values()
        return Answers(last(batch[FEATURES]), batch.get(LABELS))


def ask_model(ask: Ask, proposed: str) -> dict[str, str]:
    """Prompt for a pretrained model, and return its name and newest revision. Raises `ConfigError`."""
    from huggingface_hub import hf_hub_download
    from huggingface_hub.errors import HFValidationError

    name = ask("Pretrained model: its name on Hugging Face, or a folder", proposed, "model")
    if Path(name).expanduser().is_dir():
        return {"model": str(Path(name).expanduser().absolute())}
    try:
        config = hf_hub_download(name, "config.json")
    except (OSError, HFValidationError) as error:
        raise ConfigError(
            f"model {name!r}: not a folder, and not available from Hugging Face ({_cause(error)})"
        ) from None
    return {"model": name, "revision": Path(config).parent.name}  # the hub's cache has a folder for each commit


def _cause(error: Exception) -> str:
    return f"{type(error).__name__}: {str(error).strip().splitlines()[0]}"


MODEL = "microsoft/resnet-50"


class ImageTask(PretrainedTask):
    """Classify images with a pretrained model.

    Each device has a folder of images for each class, and may lack some classes. By default only new last layers are
    trained and sent: 82 kB of 94 MB for ten classes. The outputs of the frozen layers are cached, so the first epoch
    takes nearly all of the time. The metric is accuracy.
    """

    traits = TaskTraits(keeps_records_apart=True, is_pretrained=True)

    class Config(PretrainedConfig, frozen=True, kw_only=True):
        """The classes on which members agree, and the model."""

        classes: Annotated[tuple[str, ...], msgspec.Meta(min_length=2)]
        """The classes, which are also the names of the folders."""
        model: ModelName = MODEL
        revision: Revision = ""
        train: Train = "head"
        rank: Rank = 8
        size: Annotated[int, msgspec.Meta(ge=0, le=4096)] = 0
        """Pixels of the shorter side after scaling. 0: as the model expects."""
        contrast: Literal["fixed", "stretched"] = "fixed"
        """stretched: an image with more than 8 bits is scaled from its own range, and a transparent one gets a
        background. fixed: 16 bits are scaled from 0 to 65,535, and transparency is ignored."""
        batch_norm: Literal["trained", "frozen"] = "trained"
        """For train = "all". frozen: batch normalisation keeps its pretrained values. trained: it uses the statistics
        of each batch, so sites with other classes learn features that do not fit together."""

    kind = "AutoModelForImageClassification"
    step = ComponentSpec("adam", {"lr": 0.001})
    few_steps = ComponentSpec("between", {"least": 10, "most": 50})

    config: Config

    @property
    def keeps_features(self) -> bool:
        return self.config.train == "head"

    @classmethod
    def propose(cls, path: str, ask: Ask, test: str = "") -> dict[str, Any]:
        """Take the classes from the folder names in `path` and `test`, and prompt for the model."""
        from peer.tasks.pretrained.image_folders import ask_image_classes

        classes = ask_image_classes(ask, [each for each in (path, test) if each])
        return {"classes": classes, "contrast": "stretched", **ask_model(ask, MODEL)}

    @classmethod
    def completed(cls, params: Mapping[str, Any], path: str) -> Mapping[str, Any]:  # noqa: ARG003  the interface
        """Freeze batch normalisation in a new swarm that trains the whole model, unless the founder has chosen."""
        return {**params, "batch_norm": params.get("batch_norm", "frozen")} if params.get("train") == "all" else params

    @cached_property
    def processor(self) -> Any:
        from peer.tasks.pretrained.model import load_processor

        size = {"size": self.config.size} if self.config.size else {}
        return load_processor("AutoImageProcessor", self.config.model, self.config.revision, **size)

    def data(self, path: str) -> Any:
        """Return the labelled images. Those in a folder `val` are marked, and those in a folder `test` are left out."""
        from peer.tasks.pretrained.image_folders import labelled

        files, labels, is_held_out, _ = labelled(self._files(path), self.classes)
        return self._set(files, labels, is_held_out)

    def unlabelled(self, path: str) -> Any:
        """Return the images in all folders, sorted by name, without labels."""
        return self._set(self._files(path), None, None)

    def described(self, path: str, *, is_new: bool) -> Iterable[str]:  # noqa: ARG002  the interface
        from peer.readers.media import image_files
        from peer.tasks.pretrained.image_folders import described

        return described(image_files(path), self.classes, stretches=self.stretches)

    @property
    def stretches(self) -> bool:
        return self.config.contrast == "stretched"

    def _files(self, path: str) -> list[ImageFile]:
        from peer.readers.media import image_files

        images = image_files(path)
        for line in images.left_out():
            note(f"{path}: {line}")
        return images.sound

    def _set(self, files: list[ImageFile], labels: list[int] | None, is_held_out: list[bool] | None) -> Any:
        from peer.tasks.pretrained.sets import ImageSet

        return self.with_features(ImageSet(files, labels, self.processor, is_held_out, stretches=self.stretches))


IGNORED = -100  # the label that the loss of transformers ignores
LANGUAGE_MODEL = "distilbert/distilgpt2"
MAX_BYTES = 32 * 1024**2
"""Files up to this size are tokenized before training, at about 1 MB/s. Larger ones are streamed."""

WINDOW_BYTES = 4 * 1024**2  # a stream's blocks are shuffled within windows of this size


class LanguageTask(PretrainedTask):
    """Fine-tune a pretrained language model to predict the next token.

    By default it gets LoRA adapters, and only these are trained and sent: 0.6 MB of 328. Texts are cut into blocks. The
    metric is exp(-loss), the typical probability of the correct token. Its inverse is the perplexity.
    """

    class Config(PretrainedConfig, frozen=True, kw_only=True):
        """The model, and how texts are cut."""

        model: ModelName = LANGUAGE_MODEL
        revision: Revision = ""
        train: Literal["lora", "all"] = "lora"
        """The part that is trained and sent. lora: small adapters. all: the whole model."""
        rank: Rank = 8
        block: Annotated[int, msgspec.Meta(ge=2, le=131_072)] = 128
        """Tokens that are learned together. More: more memory."""
        text: Annotated[str, msgspec.Meta(min_length=1)] = "text"
        """Column with the texts, in JSON lines and tables."""

    kind = "AutoModelForCausalLM"
    step = ComponentSpec("adam", {"lr": 0.002})
    metric_name = "token chance"

    config: Config

    @classmethod
    def propose(cls, path: str, ask: Ask, test: str = "") -> dict[str, Any]:  # noqa: ARG003  the interface
        """Prompt for the model, and for the text column if the data is a table."""
        from peer.readers.media import document_files, has_words, is_table
        from peer.readers.profile import profiles

        files = document_files(path)
        table = next(filter(is_table, files), None)
        if table is not None:
            text = ask_texts(ask, str(table), profiles(str(table), max_chunks=1))
            return {"text": text, **ask_model(ask, LANGUAGE_MODEL)}
        if not any(map(has_words, files)):
            raise ConfigError(f"{path}: has no texts; --task table learns from numbers")
        return ask_model(ask, LANGUAGE_MODEL)

    def described(self, path: str, *, is_new: bool) -> Iterable[str]:
        from peer.tasks.pretrained.text_reports import described_documents

        return described_documents(self, path, is_new=is_new, is_english=self.config.model == LANGUAGE_MODEL)

    def data(self, path: str) -> Any:
        from peer.readers.media import document_files
        from peer.tasks.pretrained.sets import BlockSet, ShuffledStream, TokenStream, fitting_set

        tokens = TokenStream(path, self.config.text, self.processor)
        blocks = partial(BlockSet, self.config.block)
        if sum(file.stat().st_size for file in document_files(path)) > MAX_BYTES:
            return ShuffledStream(tokens, blocks, WINDOW_BYTES)
        return fitting_set(tokens, blocks)

    def unlabelled(self, path: str) -> Any:
        """Return each file or table cell as one prompt."""
        from peer.tasks.pretrained.sets import beginnings

        return list(beginnings(path, self.config.text, self.processor))

    def collate(self, samples: list[Any]) -> Any:
        """Pad blocks to the longest one, and return them as a batch."""
        import torch
        from torch.nn.utils.rnn import pad_sequence

        blocks = [torch.from_numpy(sample).long() for sample in samples]
        is_there = pad_sequence([torch.ones_like(block) for block in blocks], batch_first=True)
        numbers = pad_sequence(blocks, batch_first=True)
        labels = numbers.masked_fill(is_there == 0, IGNORED)
        labels[:, 0] = IGNORED  # the first token is not predicted
        return {"input_ids": numbers, "attention_mask": is_there, LABELS: labels}


TEXT_MODEL = "distilbert/distilbert-base-uncased"
SENTENCE_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
MULTILINGUAL_TEXT_MODEL = "google-bert/bert-base-multilingual-cased"
MULTILINGUAL_SENTENCE_MODEL = "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"


class TextTask(PretrainedTask):
    """Classify texts with a pretrained model.

    New swarms train one layer on the sentence embeddings of a small model, and only this layer is sent: 15 kB for ten
    classes. Each text is embedded once. With `train = "lora"`, adapters and last layers are trained and sent: 3 MB of
    268. Each row of a device's files has a text and a label. Rows without a label are skipped. The metric is accuracy.
    """

    traits = TaskTraits(keeps_records_apart=True, is_pretrained=True)

    class Config(PretrainedConfig, frozen=True, kw_only=True):
        """The classes on which members agree, and the model."""

        classes: Annotated[tuple[str, ...], msgspec.Meta(min_length=2)]
        """The classes of the texts."""
        model: ModelName = TEXT_MODEL
        revision: Revision = ""
        train: Annotated[
            Literal[Part, "sentence"],
            msgspec.Meta(
                description=f"{TRAIN} sentence: a new last layer on the model's sentence embeddings, as prototypes"
                " need it."
            ),
        ] = "lora"
        rank: Rank = 8
        text: Annotated[str, msgspec.Meta(min_length=1)] = "text"
        """Column with the texts."""
        label: Annotated[str, msgspec.Meta(min_length=1)] = "label"
        """Column with their classes."""
        max_tokens: Annotated[int, msgspec.Meta(ge=8, le=131_072)] = 256
        """Texts are truncated to this number of tokens."""

    kind = "AutoModelForSequenceClassification"
    embedding: ClassVar[Mapping[str, str]] = {"model": SENTENCE_MODEL, "train": "sentence"}
    step = ComponentSpec("adam", {"lr": 0.002})
    few_steps = ComponentSpec("between", {"least": 10, "most": 10})

    config: Config

    @classmethod
    def propose(cls, path: str, ask: Ask, test: str = "") -> dict[str, Any]:
        """Prompt for the text column, the label column, the classes and the model."""
        from peer.readers.profile import counts_in, profiles
        from peer.tasks.pretrained.languages import are_foreign
        from peer.tasks.pretrained.text_reports import texts_in
        from peer.tasks.table.proposal import ask_classes_of, usual_target

        columns = {column.name: column for column in profiles(path)}
        text = ask_texts(ask, path, columns.values())
        others = [name for name, column in columns.items() if name != text and column.may_be_classes]
        last = next(
            (name for name in reversed(others) if columns[name].repeats and not columns[name].has_free_text), ""
        )
        lacking = f"{path}: no column has the classes of the texts; --task language learns from texts alone"
        if others:
            lacking += "; if one has: --param label=COLUMN"
        proposed = usual_target(columns[name] for name in others) or last
        label = ask_column(ask, "Column with their classes", others, proposed, "label", lacking)
        classes = ask_classes_of(columns[label], ask, counts_in(test, label))
        is_foreign = are_foreign(texts_in(path, text))
        chosen = ask_model(ask, MULTILINGUAL_SENTENCE_MODEL if is_foreign else SENTENCE_MODEL)
        part = {"train": "sentence"} if chosen["model"] in (SENTENCE_MODEL, MULTILINGUAL_SENTENCE_MODEL) else {}
        return {"text": text, "label": label, "classes": classes, **part, **chosen}

    @classmethod
    def suited_to(cls, given: Mapping[str, Any]) -> Mapping[str, str]:
        """Propose a larger model if the founder trains more than a layer on sentence embeddings."""
        if given.get("train", "sentence") == "sentence":
            return {MULTILINGUAL_SENTENCE_MODEL: MULTILINGUAL_SENTENCE_MODEL}  # also where a method names a model
        return {"model": TEXT_MODEL, MULTILINGUAL_SENTENCE_MODEL: MULTILINGUAL_TEXT_MODEL}

    def described(self, path: str, *, is_new: bool) -> Iterable[str]:
        from peer.tasks.pretrained.text_reports import described_texts

        config = self.config
        instead = MULTILINGUAL_SENTENCE_MODEL if config.train == "sentence" else MULTILINGUAL_TEXT_MODEL
        return described_texts(
            self, path, instead, is_new=is_new, is_english=config.model in (TEXT_MODEL, SENTENCE_MODEL)
        )

    @property
    def keeps_features(self) -> bool:
        return self.config.train == "sentence"

    def load(self) -> nn.Module:
        if self.config.train != "sentence":
            return super().load()
        from peer.tasks.pretrained.model import load_sentence_classifier

        return load_sentence_classifier(self.config, len(self.classes))

    def columns(self) -> Mapping[str, SwarmColumn]:
        return {self.config.text: SwarmColumn(), self.config.label: SwarmColumn(self.classes, takes_others=False)}

    def data(self, path: str) -> Any:
        """Return labelled texts, as a stream if they do not fit into memory."""
        from peer.tasks.pretrained.sets import TextSet, fitting_set
        from peer.tasks.pretrained.text_rows import TextRows

        rows = TextRows(self.config, path, self.own_columns)
        samples = fitting_set(rows, TextSet)
        if not hasattr(samples, "__len__"):
            return samples
        if rows.num_left_out:
            note(f"{path}: {rows.num_left_out} rows without a text or a class are left out")
        return self.with_features(samples)

    def unlabelled(self, path: str) -> Any:
        from peer.tasks.pretrained.sets import TextSet, fitting_set
        from peer.tasks.pretrained.text_rows import TextRows

        return fitting_set(TextRows(self.config, path, self.own_columns, with_labels=False), TextSet, in_order=True)

    def collate(self, samples: Any) -> Any:
        """Tokenize and pad texts, and add their labels if they have any."""
        import torch

        if not isinstance(samples, list):
            return samples  # cached features
        texts = [sample["text"] for sample in samples]
        tokens = self.processor(
            texts, padding=True, truncation=True, max_length=self.config.max_tokens, return_tensors="pt"
        )
        if LABELS not in samples[0]:
            return dict(tokens)
        return {**tokens, LABELS: torch.tensor([sample[LABELS] for sample in samples])}
