"""The process of a training script, and its model. Imports torch.

The exchange computes in float32 on the CPU, regardless of the script's default dtype, default device or autocast.
torch has one default dtype for all threads, so another thread must name its `dtype` during `swarm.step`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from enum import IntEnum

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from aggregation.param_space import ParamSpace
from peer.core.scores import SwarmScore
from peer.errors import TrainerError
from peer.script.copies import SavedWeights
from peer.script.metrics import Evaluate, Function, Metrics, metrics_in
from peer.script.observer.batches import SampleCounter
from peer.script.observer.freezing import Norms, ScriptFreezer
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.position.place import Guidance
from peer.script.saved_states import SavedState
from peer.script.sharpness import Ball, SecondGradient
from peer.script.state import LoopState
from peer.train.hardware.defaults import script_defaults
from peer.train.models.layout import unwrapped
from peer.train.models.modes import evaluating

Modules = nn.Module | Sequence[nn.Module] | Mapping[str, nn.Module]


class RankCommand(IntEnum):
    """The commands that rank 0 broadcasts to the other processes of a script."""

    CONTINUE = 0  # run the next step
    START = 1  # run the next step, which is the first of a round
    GATHER = 2  # send the model's shards to rank 0
    EVALUATE = 3  # evaluate the model
    OVER = 4  # leave the loop, because the model is final
    LEAVE = 5  # exit
    SAVE = 6  # send the `LoopState` to rank 0
    RESUME = 7  # receive a `LoopState` from rank 0
    SQUARES = 8  # receive Adam's squares from rank 0
    SHARPEN = 9  # receive the radius of SAM from rank 0
    SHOW = 10  # keep the model for `shared`, because it differs from that of the next START
    LOAD = 11  # receive the model from rank 0
    VERIFY = 12  # send hashes of the model to rank 0
    GUIDE = 13  # receive a `Guidance` from rank 0
    BEGIN_STEPS = 14  # as in `LoopState`
    ACCEPT_STEPS = 15
    RECOVER = 16  # clear the optimizers of NaN
    FREEZE = 17  # receive the usual norms from rank 0, and freeze the statistics
    SCORE = 18  # receive a `SwarmScore` from rank 0
    FIRST_SCORE = 19  # the command has the value that rank 0 has waited for
    GO_BACK = 20  # like START, but on the `WayBack`
    SAVE_PHASE_START = 21  # like SAVE
    TEST = 22  # like EVALUATE


class ScriptProcess:
    """The process of a single-process script. The trainer reads and writes `model`."""

    def __init__(self, model: nn.Module, state: LoopState, freezer: ScriptFreezer | None = None) -> None:
        self.model = unwrap_model(model)
        self.state = state
        self.freezer = freezer
        self.optimizers = ScriptOptimizers(self.model, state.parts)
        self.counter = SampleCounter(model)
        self.second_gradient: SecondGradient | None = None
        self.newest_score = SwarmScore()  # from the daemon's last request
        self._trained = self.model  # the module that the optimizers train

    def alone(self) -> ScriptProcess:
        """Return this process without the script's other ones, which may exit from now on."""
        return self

    def named_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Yield the parameters that the optimizers train, by their canonical names."""
        return unwrapped(self._trained).named_parameters()

    def note_exchanged(self, space: ParamSpace) -> None:
        """Note the tensors that the trainer mixes. Some selectors include frozen parameters."""

    def guide(self, guidance: Guidance) -> None:
        """Give all processes the swarm's position."""
        self.state.cursor.guidance = guidance

    def share_score(self) -> None:
        """Give all processes the newest score. It stays the same until the next call, so all sites read the same."""
        self.state.note_score(self.newest_score)

    def share_first_score(self, value: float) -> None:
        """Give all processes the answer to the first read. The others may be in any line of the script."""
        self.state.score = replace(self.state.score, value=value)

    def spread_squares(self) -> None:
        """Give the other processes the squares of this one's Adam."""

    def sharpen(self, ball: Ball | None) -> None:
        """Give the optimizers of all processes the gradient of SAM from now on, or with None the usual one."""
        self.second_gradient = sharpened(self._trained, self.second_gradient, ball)

    def freeze(self, norms: Norms) -> None:
        """Freeze the statistics in all processes, and clip their gradients to `norms`."""
        if self.freezer:
            self.freezer.freeze(norms)

    def showing(self, load: Callable[[], None]) -> AbstractContextManager[None]:
        """Let the script see the weights that `load` writes into `model`, and then its own again."""
        return swapped(self.model, load)

    def spread_shared(self, load: Callable[[], None]) -> None:
        """Give the other processes the weights that `load` writes into `model`, for `showing` in the next round."""

    def dump_states(self) -> list[bytes]:
        """Return the different loop states of the script's processes."""
        return [self.state.dump()]

    def dump_states_later(self) -> Sequence[SavedState]:
        """Like `dump_states`, for a thread that writes them."""
        return [self.state.dump_later()]

    def dump_phase_starts(self) -> list[bytes]:
        """Like `dump_states`, for the start of the present phase."""
        return [self.state.dump_phase_start()]

    def load_states(self, states: Sequence[bytes]) -> None:
        """Load the result of `dump_states` into all processes."""
        (dumped,) = states
        self.state.load(dumped)

    def update_alone(self) -> bool:
        """Bring `model` up to date without the script's other processes. Return False if that is impossible."""
        return True

    def evaluated(self, evaluate: Evaluate, function: Function = "evaluate") -> Callable[[nn.Module], Metrics]:
        """Wrap one of the script's functions, so that all its processes call it."""
        return lambda model: measured(model, evaluate, function)

    def broadcast(self, command: RankCommand) -> None:
        """Make all processes of the script run a command."""
        run_locally(command, self.state, self.optimizers)
        if self.freezer and command is RankCommand.OVER:
            self.freezer.release()


@torch.no_grad()
def measured(model: nn.Module, evaluate: Evaluate, function: Function = "evaluate") -> Metrics:
    """Call one of the script's functions in evaluation mode. Raises `TrainerError` unless its result has a score."""
    with script_defaults(), evaluating(model):
        return metrics_in(evaluate(model), function)


def run_locally(command: RankCommand, state: LoopState, optimizers: ScriptOptimizers) -> bool:
    """Run a command that needs no other process. Return whether it is one."""
    action = {
        RankCommand.BEGIN_STEPS: state.begin_steps,
        RankCommand.ACCEPT_STEPS: state.accept_steps,
        RankCommand.RECOVER: optimizers.recover,
    }.get(command)
    if action is not None:
        action()
    return action is not None


def sharpened(model: nn.Module, present: SecondGradient | None, ball: Ball | None) -> SecondGradient | None:
    """Replace the `present` source of second gradients with one for `ball`."""
    if present is not None:
        present.remove()
    return None if ball is None else SecondGradient(model, ball)


def is_distributed() -> bool:
    """Return whether several processes train this script's model."""
    return dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1


def as_one_module(model: Modules) -> nn.Module:
    """Return a list or dictionary of modules in torch's container for it. Raises `TrainerError`."""
    try:
        if isinstance(model, nn.Module):
            return model
        if isinstance(model, Mapping):
            return nn.ModuleDict({name: unwrap_model(module) for name, module in model.items()})
        return nn.ModuleList(map(unwrap_model, model))
    except (KeyError, TypeError) as error:
        raise TrainerError(
            f"murmuration.join: `model` is a torch module, or a list or dictionary of modules ({error.args[0]})"
        ) from error


def unwrap_model(model: nn.Module) -> nn.Module:
    """Remove the wrappers of DDP and `torch.compile`, so that tensor names match those on other devices."""
    while True:
        if isinstance(model, DistributedDataParallel):
            model = model.module
        elif isinstance(compiled := getattr(model, "_orig_mod", None), nn.Module):
            model = compiled
        else:
            return model


@contextmanager
def swapped(model: nn.Module, load: Callable[[], None]) -> Iterator[None]:
    """Give `model` the weights that `load` writes, and restore its own at the end."""
    own = SavedWeights(model)
    load()
    try:
        yield
    finally:
        own.restore()
