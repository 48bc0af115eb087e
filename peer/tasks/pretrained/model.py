"""Loads a pretrained model, chooses the part to train, and caches frozen features. Imports torch and transformers.

Shapes: N samples, F features, T tokens, E embedding size.
"""

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate
from transformers.modeling_outputs import SequenceClassifierOutput
from transformers.utils.hub import cached_file

from peer.errors import TrainerError
from peer.readers.hub import prefer_cache
from peer.system.memory import memory_bytes
from peer.tasks.pretrained import frozen_base
from peer.train.batches import FEATURES, LABELS
from peer.train.data.sketches import Sketches
from peer.train.team.task_files import why_model_is_missing

CAUSAL = "AutoModelForCausalLM"
TASK_TYPES = {CAUSAL: "CAUSAL_LM", "AutoModelForSequenceClassification": "SEQ_CLS"}
"""peft's names for the transformers classes."""

ADAPTED = {"distilbert": ["q_lin", "v_lin"]}
"""The layers that get adapters, for model types that peft has no default for."""


def load_pretrained(kind: str, config: Any, classes: Sequence[str] = ()) -> nn.Module:
    """Load a model of the transformers class `kind`, with an output for each of `classes` if there are any.

    `config` is that of a `PretrainedTask`. Raises `TrainerError` if the model is unavailable or does not suit it.
    """
    labels: dict[str, Any] = {}
    if classes:
        numbers = {label: number for number, label in enumerate(classes)}
        # The model may have had other classes.
        labels = {"id2label": dict(enumerate(classes)), "label2id": numbers, "ignore_mismatched_sizes": True}
    with loading(config.model):
        model: Any = weights_of(getattr(transformers, kind), config, **labels)
    if kind != CAUSAL and config.base != "float32":
        for layer in last_layers(model).values():
            frozen_base.keep_float32(layer)
    if config.checkpointing and config.train != "head":  # no gradient passes through a base without adapters
        frozen_base.enable_checkpointing(model)
    if kind == CAUSAL:
        model.loss_type = "ForCausalLM"  # the default, but some models warn if it is not set
    if config.train == "head":
        model.base_model.requires_grad_(requires_grad=False)
    if config.train == "all" and getattr(config, "batch_norm", "") == "frozen":
        for layer in model.modules():
            if isinstance(layer, nn.modules.batchnorm._BatchNorm):  # noqa: SLF001  torch has no public base class
                layer.requires_grad_(requires_grad=False)  # without trained weights, its statistics stay too
    return _with_adapters(model, kind, config.rank, config.revision) if config.train == "lora" else model


def weights_of(loader: Any, config: Any, **settings: Any) -> Any:
    """Load a task's model from its safetensors file. This reads no pickles and runs no remote code."""
    load = partial(
        loader.from_pretrained,
        config.model,
        revision=config.revision or "main",
        use_safetensors=True,
        use_kernels=False,
        trust_remote_code=False,
        **settings,
    )
    return frozen_base.loaded(load, config.base, partial(_names_of_last_layers, loader, config))


def _names_of_last_layers(loader: Any, config: Any) -> list[str]:
    """Return the names of the layers after the base, without loading weights."""
    layout = transformers.AutoConfig.from_pretrained(
        config.model, revision=config.revision or "main", trust_remote_code=False
    )
    with torch.device("meta"):
        model = loader.from_config(layout, trust_remote_code=False)
    return [] if model.base_model is model else list(last_layers(model))


def _with_adapters(model: Any, kind: str, rank: int, revision: str) -> nn.Module:
    """Add LoRA adapters to the frozen layers. The last layers of a classifier are trained in full."""
    frozen_base.import_bitsandbytes()  # before peft does
    import peft

    known = peft.utils.TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING
    layers: Any = ADAPTED.get(model.config.model_type) or known.get(model.config.model_type) or "all-linear"
    config = peft.LoraConfig(
        task_type=TASK_TYPES.get(kind),
        r=rank,
        lora_alpha=2 * rank,
        target_modules=layers,
        modules_to_save=None if kind == CAUSAL else list(last_layers(model)),
        fan_in_fan_out=any(isinstance(layer, transformers.pytorch_utils.Conv1D) for layer in model.modules()),
    )
    try:
        adapted = peft.get_peft_model(model, config, revision=revision or "main")
    except ValueError as error:
        raise TrainerError(
            f'a {model.config.model_type} model has no layers for LoRA adapters: set train = "head" or "all"'
        ) from error
    for layer in adapted.modules():
        if isinstance(layer, peft.utils.ModulesToSaveWrapper):  # it keeps an unused copy with random weights
            for parameter in layer.original_module.parameters():
                parameter.detach().zero_()
    return adapted


def last_layers(model: Any) -> dict[str, nn.Module]:
    """Return the layers after the pretrained base, by name."""
    return {
        name: layer
        for name, layer in model.named_children()
        if layer is not model.base_model and next(layer.parameters(), None) is not None
    }


@torch.no_grad()
def input_of_last(model: Any, batch: Mapping[str, Tensor]) -> Tensor:
    """Return the inputs [N, F] of the last layer for a batch, on the model's device."""
    (last,) = last_layers(model).values()
    given: list[Tensor] = []
    hook = last.register_forward_pre_hook(lambda _, inputs: given.append(inputs[0]))
    was_training = model.training
    try:
        device = next(last.parameters()).device
        model.eval()(**{name: tensor.to(device) for name, tensor in batch.items()})
    finally:
        hook.remove()
        model.train(was_training)
    return given[0].float()


def load_processor(kind: str, name: str, revision: str, **settings: Any) -> Any:
    """Load a tokenizer or an image processor. Raises `TrainerError` if it is unavailable."""
    with loading(name):
        loader = getattr(transformers, kind)
        return loader.from_pretrained(name, revision=revision or "main", trust_remote_code=False, **settings)


@contextlib.contextmanager
def loading(name: str) -> Iterator[None]:
    """Silence transformers while it loads the model `name`, and turn its errors into `TrainerError`."""
    if problem := why_model_is_missing(name):
        raise TrainerError(problem)
    if not Path(name).is_dir():
        prefer_cache()
    log: Any = transformers.logging
    verbosity = log.get_verbosity()
    log.set_verbosity_error()
    log.disable_progress_bar()
    try:
        yield
    except (OSError, ValueError) as error:  # ValueError: the model needs remote code
        raise TrainerError(f"model {name!r} cannot be loaded: {str(error).strip().splitlines()[0]}") from error
    finally:
        log.set_verbosity(verbosity)
        log.enable_progress_bar()


KEPT_SHARE = 1 / 8  # the share of the device's memory that cached features may use


class FeatureSet(Dataset[Any]):
    """Returns the outputs [N, F] of a model's frozen layers in place of the samples, and caches them.

    `model_of` returns the model, or None before it is built. Without a model, and in data loader processes, the set
    returns the samples themselves.
    """

    def __init__(
        self, samples: Any, collate: Callable[[list[Any]], dict[str, Tensor]], model_of: Callable[[], nn.Module | None]
    ) -> None:
        self._samples, self._collate, self._model_of = samples, collate, model_of
        self._kept: dict[int, dict[str, Tensor]] = {}
        self._room = int(memory_bytes() * KEPT_SHARE)

    @property
    def names(self) -> list[str]:
        names: list[str] = self._samples.names
        return names

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the samples."""
        return _itself, (self._samples,)

    def __len__(self) -> int:
        return len(self._samples)

    @property
    def is_held_out(self) -> Sequence[bool] | None:
        return getattr(self._samples, "is_held_out", None)

    def hashes(self) -> NDArray[np.uint64]:
        hashes: NDArray[np.uint64] = self._samples.hashes()
        return hashes

    def sample_sketches(self) -> Sketches:
        sketches: Sketches = self._samples.sample_sketches()
        return sketches

    def labelled_hashes(self) -> NDArray[np.uint64] | None:
        return self._samples.labelled_hashes() if hasattr(self._samples, "labelled_hashes") else None

    def __getitem__(self, place: int) -> Any:
        return self._samples[place]

    def __getitems__(self, places: Sequence[int]) -> Any:
        """Return the features of several samples as a batch."""
        model = self._model_of()
        if model is None:
            return [self._samples[place] for place in places]
        new = [place for place in dict.fromkeys(places) if place not in self._kept]
        found = dict(zip(new, self._computed(model, new), strict=True)) if new else {}
        for place, sample in found.items():
            if sample[FEATURES].nbytes <= self._room:
                self._kept[place] = sample
                self._room -= sample[FEATURES].nbytes
        return default_collate([self._kept.get(place) or found[place] for place in places])

    def _computed(self, model: nn.Module, places: Sequence[int]) -> list[dict[str, Tensor]]:
        """Return the features of each sample, with its label where it has one."""
        batch = self._collate([self._samples[place] for place in places])
        labels = batch.pop(LABELS, None)
        features = input_of_last(model, batch).cpu()
        if labels is None:
            return [{FEATURES: one.clone()} for one in features]
        return [{FEATURES: one.clone(), LABELS: label} for one, label in zip(features, labels, strict=True)]


def _itself(samples: Any) -> Any:
    return samples


LENGTH = 10**0.5
"""The norm of an embedding. The nearest class mean then scores 20 times the cosine, as in sentence model training."""

POOLING = "1_Pooling/config.json"  # the file in which the sentence-transformers library stores a model's pooling mode
Pool = Callable[[Tensor, Tensor], Tensor]
"""Pools the token embeddings [N, T, E] into [N, E], given the attention mask [N, T]."""


def _mean(tokens_NTE: Tensor, mask_NT: Tensor) -> Tensor:
    weight_NT1 = mask_NT[..., None].to(tokens_NTE)
    return (tokens_NTE * weight_NT1).sum(dim=1) / weight_NT1.sum(dim=1).clamp_min(1.0)


def _first(tokens_NTE: Tensor, mask_NT: Tensor) -> Tensor:
    return tokens_NTE[torch.arange(len(mask_NT)), mask_NT.argmax(dim=1)]  # some tokenizers pad on the left


def _last(tokens_NTE: Tensor, mask_NT: Tensor) -> Tensor:
    return _first(tokens_NTE.flip(1), mask_NT.flip(1))


POOLS: dict[str, Pool] = {
    "mean_tokens": _mean,
    "mean_sqrt_len_tokens": _mean,  # the same after normalisation
    "cls_token": _first,
    "lasttoken": _last,
}


def embedded(tokens_NTE: Tensor, mask_NT: Tensor, pooling: str) -> Tensor:
    """Return the sentence embeddings [N, E]. `pooling` is a key of `POOLS`."""
    return LENGTH * nn.functional.normalize(POOLS[pooling](tokens_NTE, mask_NT), dim=1)


class SentenceClassifier(nn.Module):
    """A frozen `encoder`, and a linear layer with an output for each class on its normalised embeddings."""

    def __init__(self, encoder: nn.Module, pooling: str, width: int, num_classes: int) -> None:
        super().__init__()
        self.encoder = encoder.requires_grad_(requires_grad=False)
        self.classifier = nn.Linear(width, num_classes)
        self.pooling = pooling

    @property
    def base_model(self) -> nn.Module:
        """The pretrained part, under the name that transformers uses."""
        return self.encoder

    def train(self, mode: bool = True) -> SentenceClassifier:
        """Keep the encoder in evaluation mode, so that a text always has the same embedding."""
        super().train(mode)
        self.encoder.eval()
        return self

    def forward(self, attention_mask: Tensor, labels: Tensor | None = None, **tokens: Tensor) -> Any:
        """Return the logits, and the loss if `labels` are given."""
        tokens_NTE = self.encoder(attention_mask=attention_mask, **tokens).last_hidden_state.float()
        scores = self.classifier(embedded(tokens_NTE, attention_mask, self.pooling))
        loss = None if labels is None else nn.functional.cross_entropy(scores, labels)
        return SequenceClassifierOutput(loss=loss, logits=scores)


def load_sentence_classifier(config: Any, num_classes: int) -> SentenceClassifier:
    """Return the pretrained model of a task with a new last layer. Raises `TrainerError` if it cannot be loaded."""
    name, revision = config.model, config.revision
    with loading(name):
        encoder: Any = weights_of(transformers.AutoModel, config)
        found = cached_file(name, POOLING, revision=revision or "main", _raise_exceptions_for_missing_entries=False)
    if getattr(encoder, "pooler", None) is not None:
        encoder.pooler = None  # it uses only the first token, and many files lack its weights
    return SentenceClassifier(encoder, _pooling_in(name, found), encoder.config.hidden_size, num_classes)


def _pooling_in(name: str, file: str | None) -> str:
    """Return the pooling mode that `file` specifies. The default is the mean over tokens."""
    prefix = "pooling_mode_"
    settings = {} if file is None else json.loads(Path(file).read_bytes())
    modes = [key.removeprefix(prefix) for key, is_on in settings.items() if key.startswith(prefix) and is_on is True]
    if not modes:
        return "mean_tokens"
    if len(modes) > 1 or modes[0] not in POOLS:
        raise TrainerError(f"model {name!r} embeds texts by {' and '.join(modes)}; choose one that takes the mean")
    return str(modes[0])
