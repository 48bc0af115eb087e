"""Gives the squares of a script's Adam to `SharedSquares`, and the shared ones back to Adam. Imports torch.

The method knows one number of steps and one β₂, but a script's parameters may each have their own. So both directions
convert by Adam's bias correction.

With pieces, Adam takes steps between `read` and `write`. Its mean of the gradients keeps those steps, so its squares
must keep them too. Otherwise a weight whose first gradient falls into that time is divided by almost 0.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn

from aggregation.algorithms.shared_squares import ADDED, MIXED_AT, SQUARES, STEPS, SharedSquares
from aggregation.param_space import ParamSpace
from aggregation.store import Store
from peer.quoting import listed
from peer.script.observer.optimizers import AdamState
from peer.script.plan import ScriptPlan
from peer.script.process import ScriptProcess
from peer.train.client.notices import SCRIPT_FITTED
from peer.train.trainer.learner import Learner

BETA2 = "script.beta2"  # store key: that of the script's Adam, float64 [1]


class ScriptSquares:
    """Connects the optimizers of `process` to the method of `learner`. Without Adam, it does nothing."""

    def __init__(self, learner: Learner, process: ScriptProcess) -> None:
        self._learner = learner
        self._process = process
        self._as_read: dict[nn.Parameter, AdamState] = {}  # copies of the piece that is being mixed

    @property
    def are_shared(self) -> bool:
        """Whether this site sends Adam's squares."""
        algorithm = self._learner.method.algorithm
        return isinstance(algorithm, SharedSquares) and algorithm.beta2 is not None

    def follow(self, plan: ScriptPlan) -> None:
        """Give the method the β₂ in the state. Call this whenever the method or the state is new."""
        learner = self._learner
        if BETA2 in learner.state.store and isinstance(algorithm := learner.method.algorithm, SharedSquares):
            beta2 = float(learner.state.store[BETA2]) if plan.may_share_squares else None
            learner.method = replace(learner.method, algorithm=replace(algorithm, beta2=beta2))

    def read(self, store: Store, num_steps: int, space: ParamSpace, plan: ScriptPlan) -> None:
        """Copy Adam's squares of the tensors in `space` into their `store`, after `num_steps` local steps."""
        self._as_read = {}
        if not num_steps or not self._learner.config.features.squares:
            return
        if not (states := self._process.optimizers.adam_states()) or not plan.may_share_squares:
            return
        if not self.are_shared:
            names = listed(self._process.optimizers.facts().adam_names)
            self._learner.on_notice(SCRIPT_FITTED, f"the script trains with {names}, so its coarse squares are shared")
        whole = self._learner.state.store if self._learner.turns.has_pieces else store
        store[BETA2] = whole[BETA2] = torch.tensor([states[0].beta2], dtype=torch.float64)
        self.follow(plan)
        store.state(STEPS, torch.zeros(1, dtype=torch.int64)).add_(num_steps)
        if ADDED in store and max(state.steps for state in states) <= num_steps:  # a new optimizer lacks that part
            store[ADDED].zero_()
        squares_D = store.state(SQUARES, store["x"])[0]
        for span, state in self._spans(states, space):
            _write_scaled(state.squares, _filled(store) / state.filled, squares_D[span].view(state.squares.shape))
            if self._learner.turns.has_pieces:
                self._as_read[state.parameter] = state._replace(squares=state.squares.clone())

    def write(self, store: Store, space: ParamSpace) -> None:
        """Give Adam the shared squares of the tensors in `space`, if the last mix has brought any."""
        if not self.are_shared or MIXED_AT not in store or not 0 < int(store[MIXED_AT]) == int(store[STEPS]):
            return
        for span, state in self._spans(self._process.optimizers.adam_states(), space):
            shared = store[SQUARES][0, span].view(state.squares.shape)
            if not self._learner.turns.has_pieces:
                _write_scaled(shared, state.filled / _filled(store), state.squares)
            elif (read := self._as_read.pop(state.parameter, None)) and read.steps <= state.steps:
                _replace_earlier_part(state, read, shared, read.filled / _filled(store))
        self._process.spread_squares()

    def _spans(self, states: list[AdamState], space: ParamSpace) -> list[tuple[slice, AdamState]]:
        spans = {segment.shared_name: segment.span for segment in space.segments}
        names = {parameter: name for name, parameter in self._process.named_parameters()}
        return [(spans[names[one.parameter]], one) for one in states if names[one.parameter] in spans]


def _write_scaled(squares: Tensor, factor: float, out: Tensor) -> None:
    """Write `factor` times the squares to `out`, on any device. Only a narrow type needs memory in between."""
    if out.dtype is not torch.float32:
        out.copy_(squares * factor)
    elif (squares.device, squares.dtype) == (out.device, out.dtype):
        torch.mul(squares, factor, out=out)
    else:
        out.copy_(squares).mul_(factor)


def _replace_earlier_part(state: AdamState, earlier: AdamState, shared: Tensor, factor: float) -> None:
    """Replace the `earlier` squares in `state` with `factor` times the `shared` ones, and overwrite `earlier`.

    Both decay by the steps since then.
    """
    left = state.beta2 ** (state.steps - earlier.steps)
    state.squares.sub_(earlier.squares, alpha=left).clamp_min_(0.0)
    scaled = torch.mul(shared.to(state.squares.device), factor, out=earlier.squares)
    state.squares.add_(scaled, alpha=left)


def _filled(store: Store) -> float:
    return float(1.0 - float(store[BETA2]) ** int(store[STEPS]))
