"""Gives the squares of a script's Adam to `SharedSquares`, and the shared ones back to Adam. Imports torch.

Without pieces, Adam *lends* its own tensors, because the loop stands still during a mix. On a GPU with room, the method
keeps its two vectors there too. So no square crosses the bus, unless a message or a checkpoint has it.

With pieces, Adam takes steps between `read` and `write`, so the store gets a copy. Adam's mean of the gradients keeps
those steps, so its squares must keep them too. Otherwise a weight whose first gradient falls into that time is divided
by almost 0. The method knows one number of steps, but a script's parameters may each have their own. So both copies
convert by Adam's bias correction.

Adam, AdamW, NAdam, RAdam, SparseAdam and any other optimizer with the state `exp_avg_sq` share their second moments.
On a GPU, the two vectors stay there only if it has room for six copies of the model after the first round.
"""

from dataclasses import replace

import torch
from torch import Tensor, nn

from aggregation.algorithms.shared_squares import ADDED, MIXED_AT, SQUARES, STEPS, SharedSquares
from aggregation.param_space import ParamSpace, Segment
from aggregation.store import Store
from peer.quoting import listed
from peer.script.observer.optimizers import AdamState
from peer.script.plan import ScriptPlan
from peer.script.process import ScriptProcess
from peer.train.client.notices import SCRIPT_FITTED
from peer.train.hardware.devices import CPU, spare_bytes_on
from peer.train.trainer.learner import Learner

BETA2 = "script.beta2"  # store key: that of the script's Adam, float64 [1]
SPARE_MODELS = 6  # on a GPU that gets the method's two vectors; the script may need more memory later


class ScriptSquares:
    """Connects the optimizers of `process` to the method of `learner`; implements `OtherAdam`.

    Without Adam, it does nothing.
    """

    def __init__(self, learner: Learner, process: ScriptProcess) -> None:
        self.device = CPU
        self._learner = learner
        self._process = process
        self._is_placed = False  # `device` is chosen
        self._lent: dict[str, AdamState] | None = None  # until the next mix; each count of steps waits for the GPU
        self._has_changed = False  # since the other processes have got the squares
        self._has_steps_left = True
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
            adam = None if learner.turns.has_pieces else self
            learner.method = replace(learner.method, algorithm=replace(algorithm, beta2=beta2, adam=adam))

    def read(self, store: Store, num_steps: int, space: ParamSpace, plan: ScriptPlan) -> None:
        """Count `num_steps` local steps in the `store` of `space`. With pieces, copy Adam's squares into it."""
        self._as_read, self._lent = {}, None
        if not num_steps or not self._learner.config.features.squares:
            return
        if not (by_name := self._states()) or not plan.may_share_squares:
            return
        states = list(by_name.values())
        if not self.are_shared:
            names = listed(self._process.optimizers.facts().adam_names)
            self._learner.on_notice(SCRIPT_FITTED, f"the script trains with {names}, so its second moments are shared")
        whole = self._learner.state.store if self._learner.turns.has_pieces else store
        store[BETA2] = whole[BETA2] = torch.tensor([states[0].beta2], dtype=torch.float64)
        self.follow(plan)
        store.state(STEPS, torch.zeros(1, dtype=torch.int64)).add_(num_steps)
        if ADDED in store and max(state.steps for state in states) <= num_steps:  # a new optimizer lacks that part
            store[ADDED].zero_()
        if self._learner.turns.has_pieces:
            self._copy_piece(store, space)
        else:
            self._lent = by_name
            self._place(states[0].squares.device)

    def lend(self, segment: Segment) -> tuple[Tensor | None, float]:
        if self._lent is None:
            self._lent = self._states()
        state = self._lent.get(segment.shared_name)
        if state is None or state.squares.shape != segment.shape:
            return None, 1.0
        squares = state.squares.detach().to(self.device, torch.float32, copy=not self._has_steps_left)
        return squares.reshape(1, -1), state.filled

    def take_back(self, segment: Segment, squares_1E: Tensor) -> None:
        assert self._lent is not None
        own = self._lent[segment.shared_name].squares.detach()
        if self._has_steps_left and own.data_ptr() != squares_1E.data_ptr():
            own.copy_(squares_1E.view(own.shape))
        self._has_changed = self._has_steps_left

    def before_mix(self, *, has_steps_left: bool) -> None:
        """After its loop, a script keeps its squares, because its other processes may have left."""
        self._has_steps_left = has_steps_left
        if not self._learner.turns.has_pieces:
            self._learner.state.store.pop(SQUARES, None)  # as in `take_saved_copy`

    def after_mix(self) -> None:
        """Give the other processes the squares that the mix has changed."""
        self._lent = None
        if self._has_changed:
            self._has_changed = False
            self._process.spread_squares()

    def write_piece(self, store: Store, space: ParamSpace) -> None:
        """Give Adam the shared squares of the tensors in `space`, if the last mix has brought any."""
        if not self._has_new_squares(store):
            return
        for span, state in self._spans(space):
            if (read := self._as_read.pop(state.parameter, None)) and read.steps <= state.steps:
                shared = store[SQUARES][0, span].view(state.squares.shape)
                _replace_earlier_part(state, read, shared, read.filled / _filled(store))
        self._process.spread_squares()

    def take_saved_copy(self, store: Store) -> None:
        """Give Adam the copy in a checkpoint of release 0.11.0, or in one with pieces, and then forget that copy."""
        if SQUARES not in store:
            return
        if self._has_new_squares(store):
            for span, state in self._spans(self._learner.space):
                saved = store[SQUARES][0, span].view(state.squares.shape)
                state.squares.copy_(saved * (state.filled / _filled(store)))
            self._process.spread_squares()
        del store[SQUARES]

    def _place(self, device: torch.device) -> None:
        """Choose the device after the first round, which has shown how much memory the script needs."""
        if not self._is_placed and spare_bytes_on(device) >= SPARE_MODELS * self._learner.x.nbytes:
            self.device = device
        self._is_placed = True

    def _copy_piece(self, store: Store, space: ParamSpace) -> None:
        squares_D = store.state(SQUARES, store["x"])[0]
        for span, state in self._spans(space):
            squares_D[span].view(state.squares.shape).copy_(state.squares).mul_(_filled(store) / state.filled)
            self._as_read[state.parameter] = state._replace(squares=state.squares.clone())

    def _has_new_squares(self, store: Store) -> bool:
        return self.are_shared and MIXED_AT in store and 0 < int(store[MIXED_AT]) == int(store[STEPS])

    def _states(self) -> dict[str, AdamState]:
        """Return Adam's states by the names of their tensors."""
        names = {parameter: name for name, parameter in self._process.named_parameters()}
        return {names[one.parameter]: one for one in self._process.optimizers.adam_states()}

    def _spans(self, space: ParamSpace) -> list[tuple[slice, AdamState]]:
        states = self._states()
        return [(one.span, states[one.shared_name]) for one in space.segments if one.shared_name in states]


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
