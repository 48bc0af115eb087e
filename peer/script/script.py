"""Describes a training script to its trainer. Imports torch."""

from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from torch import nn

from peer.script.files import PeftAdapter
from peer.script.metrics import Function
from peer.train.client.settings import TrainConfig

if TYPE_CHECKING:
    from peer.script.private.steps import PrivateSteps


class Script(NamedTuple):
    """The arguments of `murmuration.join`. `metric` is the name of the value that `evaluate` returns."""

    model: nn.Module
    samples: int
    evaluate: Callable[[nn.Module], object] | None = None  # `metrics_in` reads its result
    metric: str = "metric"
    has_parts: bool = False  # its optimizer is saved, too
    by_epochs: bool | None = None  # its loop ends after a number of epochs, not of steps; None: unknown
    unfreezes: bool | None = None
    original: nn.Module | None = None  # the script's model, if `model` is its replica on the CPU
    is_client: bool = False  # of Flower
    batch_size: int | None = None  # the samples of an optimizer step, in all processes; None: unknown
    epoch_steps: int | None = None  # the optimizer steps of an epoch; None: unknown
    higher_is_better: bool | None = None  # of the score; None: not stated
    is_resumed: bool = False  # its library has loaded a checkpoint
    adapter: PeftAdapter | None = None
    function: str = ""  # the name of `evaluate`, if `metric` does not show it
    has_local_statistics: bool = False  # of batch normalisation
    test: Callable[[nn.Module], object] | None = None  # like `evaluate`, but only for an agreed version
    test_metric: str = "metric"  # the name of its value
    private: PrivateSteps | None = None  # from `make_private`
    only_measures: bool = False  # it takes no step; see `with_role`

    def with_private(self, private: PrivateSteps | None) -> Script:
        """Return the script with these steps. Its sizes then follow their noisy count, because members see them."""
        if private is None:
            return self
        samples = private.plan.count if self.samples else 0
        epoch_steps = len(private.loader)
        return self._replace(private=private, samples=samples, batch_size=private.batch_size, epoch_steps=epoch_steps)

    @property
    def functions(self) -> dict[Function, Callable[[nn.Module], object]]:
        """The functions that measure a model, as far as the script has them."""
        given: dict[Function, Callable[[nn.Module], object] | None] = {"evaluate": self.evaluate, "test": self.test}
        return {name: function for name, function in given.items() if function is not None}

    def with_role(self, config: TrainConfig, ask_daemon: Callable[[], bool]) -> Script:
        """Return the script with `only_measures`. Without samples, that depends on the other sites."""
        lacks_samples = not (self.samples or self.is_client)  # a client of Flower reports them after its first round
        only_measures = config.has_versions and (config.train.measure_only or (lacks_samples and ask_daemon()))
        return self._replace(only_measures=only_measures)

    @property
    def trained(self) -> nn.Module:
        """The module that the script's steps change."""
        return self.model if self.original is None else self.original
