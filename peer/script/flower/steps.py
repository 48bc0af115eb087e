"""The trainer of a client or an app of Flower, whose round is one step. Imports torch."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple, cast

from msgspec.structs import replace
from torch import Tensor

from aggregation.param_space import ParamSpace
from peer.evaluation.metrics import EvaluationResult
from peer.script.files import ArrayTypes, ScriptLayout
from peer.script.flower.start import ClientStart
from peer.script.loop import ScriptLoop
from peer.script.model_change import check_same_model
from peer.script.round_length import RoundLength
from peer.script.script import Script
from peer.script.trainer import NewPart, ScriptTrainer, script_setup
from peer.train.client.app_requests import AdvanceApp, AppState
from peer.train.client.notices import NoticeHook
from peer.train.client.requests import Train, TrainerRequest, TrainFrom
from peer.train.client.settings import TrainConfig
from peer.train.hardware.defaults import script_defaults
from peer.train.models.layout import with_huge_tensors
from peer.train.trainer.setup import Setup


class FlowerClient(NamedTuple):
    """The parts of a client that replace those of a script."""

    measure: Callable[[], EvaluationResult | None]  # evaluates the model as it is now
    bounds: Mapping[str, float]  # of the parameters that are counters or statistics
    arrays: ArrayTypes = ()  # only for an app
    advance: Callable[[Any, int], AppState] | None = None  # answers `AdvanceApp`, for the session and the round


class OneStep(RoundLength):
    """A round of one `fit`, whose batches nobody sees."""

    has_batches = False
    _common_steps = 1
    follows_rows = False


class ClientLoop(ScriptLoop):
    """Evaluates with the client's figures."""

    def __init__(
        self, script: Script, space: ParamSpace, batch_size: int, client: FlowerClient, on_notice: NoticeHook
    ) -> None:
        super().__init__(script, space, batch_size, on_notice)
        self._measure = client.measure

    def _result(self, x: Tensor) -> EvaluationResult | None:
        self._space.unflatten_(self._model, x)
        with script_defaults():
            return self._measure()

    def evaluated(self, x: Tensor) -> float:
        result = self._result(x)
        return super().evaluated(x) if result is None or result.value is None else result.value

    def stop_evaluating(self) -> None:
        self._measure = lambda: None


class ClientTrainer(ScriptTrainer):
    """`advance_app` answers `AdvanceApp`. `ScriptTrainer` describes the `hooks`."""

    new_length = OneStep

    def __init__(
        self,
        config: TrainConfig,
        script: Script,
        client: FlowerClient,
        advance_app: Callable[[], AppState] = AppState,
        **hooks: Any,
    ) -> None:
        self._client = client
        self._advance_app = advance_app
        self._examples: dict[int, int] = {}  # the weight of the client's model in its newest round
        super().__init__(config, script, **hooks)

    @property
    def layout(self) -> ScriptLayout:
        return replace(super().layout, arrays=self._client.arrays)

    def count_as(self, examples: int) -> None:
        """Set the weight of this round's model. The site's size stays that of its first round with examples."""
        self._examples = {self.learner.round: examples}
        self._loop.num_samples = self._loop.num_samples or examples

    def do[A](self, request: TrainerRequest[A]) -> A:
        answer: Any = self._advance_app() if isinstance(request, AdvanceApp) else super().do(request)
        if isinstance(request, Train | TrainFrom) and self.learner.round in self._examples:
            answer = replace(answer, samples=self._examples[self.learner.round])
        return cast(A, answer)

    def _setup(self, config: TrainConfig, space: ParamSpace, on_notice: NoticeHook) -> Setup:
        space = with_huge_tensors(self._script.model, config, space)
        if not config.task.params.get("flower"):  # the swarm's id covers the code of an app
            check_same_model(config, self._script, space)
        loop = ClientLoop(self._script, space, config.batch_size, self._client, on_notice)
        return script_setup(config, self._script, space, loop, self._client.bounds)

    def _own_parts(self) -> list[NewPart]:
        return [partial(ClientStart, script=self._script, is_app=bool(self._client.arrays))]
