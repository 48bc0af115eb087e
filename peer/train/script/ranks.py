"""Makes the processes of one `torchrun` act as one member. Imports torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from aggregation.param_space import is_frozen
from peer.train.models.layout import unfreezable_parameters, unwrapped
from peer.train.models.master_weights import MasterWeights
from peer.train.oracles.base import ignore
from peer.train.script.batches import SampleCounter
from peer.train.script.optimizers import ScriptOptimizers
from peer.train.script.process import (
    LoopState,
    RankCommand,
    SavedWeights,
    ScriptProcess,
    evaluating,
    sharpened,
    swapped,
    unwrap_model,
)
from peer.train.script.script import Evaluate
from peer.train.script.sharpness import Ball, SecondGradient


class LeaderRank(ScriptProcess):
    """Rank 0 of a multi-process script. Its trainer uses a CPU replica of the model, because no rank has all shards."""

    def __init__(self, model: nn.Module, state: LoopState, unfreezes: bool | None) -> None:
        super().__init__(model, state)
        self.counter = SampleCounter(model, dist.get_world_size())
        self._group = _Group(model, unfreezes)
        whole = self._group.gather(frozen_too=True)
        self.model = cpu_replica(self._group.model, whole, {})
        frozen = {name for name, tensor in self.model.named_parameters() if is_frozen(tensor)}
        self._trainable = {name: tensor for name, tensor in whole.items() if self._group.thaws or name not in frozen}

    @property
    def has_whole_optimizers(self) -> bool:
        is_split = any(type(one).__name__ == "ZeroRedundancyOptimizer" for one in self.optimizers.alive())
        return not self._group.is_sharded and not is_split

    def spread_squares(self) -> None:
        self._group.send(RankCommand.SQUARES)
        self._group.spread_squares(self.optimizers)

    def sharpen(self, ball: Ball | None) -> None:
        super().sharpen(ball)
        self._group.send(RankCommand.SHARPEN)
        self._group.spread_ball(ball)

    def evaluated(self, evaluate: Evaluate) -> Evaluate:

        def evaluate_on_ranks(_replica: nn.Module) -> float:
            self._group.send(RankCommand.EVALUATE)
            self._group.scatter(self._trainable)
            return self._group.evaluate_on_ranks(evaluate)

        return evaluate_on_ranks

    def broadcast(self, command: RankCommand) -> None:
        self._group.send(command, self.state.round, self.state.is_fitted)
        if command is RankCommand.GATHER:
            for name, tensor in self._group.gather().items():
                if name in self._trainable:  # the trainer rejects others that are trained
                    self._trainable[name].copy_(tensor)
        elif command in (RankCommand.START, RankCommand.OVER):
            self._group.scatter(self._trainable)
            self._group.keep_mixed()

    def spread_shared(self, load: Callable[[], None]) -> None:
        self._group.send(RankCommand.SHOW)
        with swapped(self.model, load):
            self._group.scatter(self._trainable)
            self._group.keep_shown()

    def showing(self, load: Callable[[], None]) -> AbstractContextManager[None]:  # noqa: ARG002  all ranks must show the same
        return self._group.showing_mixed()

    def dump_states(self) -> list[bytes]:
        if not self._group.is_sharded:
            return super().dump_states()
        self._group.send(RankCommand.SAVE)
        return self._group.gather_states(self.state)

    def load_states(self, states: Sequence[bytes]) -> None:
        num_ranks = dist.get_world_size()
        if len(states) != (num_ranks if self._group.is_sharded else 1):
            raise ValueError(f"it has {len(states)} shards, and the script has {num_ranks} processes")
        self.state.load(states[0])  # first, so that a state that does not fit reaches no other rank
        self._group.send(RankCommand.RESUME)
        self._group.scatter_states([states[rank % len(states)] for rank in range(num_ranks)])

    def update_alone(self) -> bool:
        current = {} if self._group.is_sharded else unwrapped(self._group.model).state_dict()
        if any(name not in current or current[name].shape != tensor.shape for name, tensor in self._trainable.items()):
            return False
        for name, tensor in self._trainable.items():
            tensor.copy_(current[name])
        return True


class FollowerRank:
    """Any rank other than 0."""

    def __init__(self, model: nn.Module, evaluate: Evaluate | None, state: LoopState, unfreezes: bool | None) -> None:
        self.state = state
        self._group = _Group(model, unfreezes)
        self._masters = MasterWeights(model)
        self._group.gather(frozen_too=True)
        self._evaluate = evaluate
        self._optimizers = ScriptOptimizers(self._group.model)
        self._second_gradient: SecondGradient | None = None

    def showing_mixed(self) -> AbstractContextManager[None]:
        return self._group.showing_mixed()

    def follow(self) -> RankCommand:
        """Run the commands of rank 0 until one is `CONTINUE`, `START`, `OVER` or `LEAVE`. Return that command."""
        while True:
            command, round, is_fitted = self._group.receive()
            if command is RankCommand.GATHER:
                self._masters.note_trained()
                self._group.gather()
            elif command is RankCommand.SAVE:
                self._group.gather_states(self.state)
            elif command is RankCommand.RESUME:
                self.state.load(self._group.scatter_states(None))
            elif command is RankCommand.SQUARES:
                self._group.spread_squares(self._optimizers)
            elif command is RankCommand.SHARPEN:
                ball = self._group.spread_ball(None)
                self._second_gradient = sharpened(self._group.model, self._second_gradient, ball)
            elif command is RankCommand.SHOW:
                self._group.scatter({})
                self._group.keep_shown()
            elif command is RankCommand.EVALUATE:
                self._group.scatter({})
                if self._evaluate is not None:
                    self._group.evaluate_on_ranks(self._evaluate)
            else:
                if command in (RankCommand.START, RankCommand.OVER):
                    self._group.scatter({})
                    self._group.keep_mixed()
                    self._masters.follow()
                    self.state.round = round
                    self.state.is_fitted = is_fitted
                return command


class _Group:
    """The collective operations of a script. All ranks call each method together.

    The FSDP and checkpoint modules of torch are imported late, because they would delay every script by a second.
    """

    def __init__(self, model: nn.Module, unfreezes: bool | None) -> None:
        from torch.distributed.fsdp import FSDPModule

        self.model = unwrap_model(model)
        self.thaws = bool(unfreezable_parameters(self.model, unfreezes))
        self.is_sharded = any(isinstance(layer, FSDPModule) for layer in self.model.modules())
        # Commands may wait as long as the daemon does. They use gloo, so they never wait for a GPU.
        self._commands = dist.new_group(backend="gloo", timeout=timedelta(days=365))
        self._mixed: SavedWeights | None = None
        self._shown: SavedWeights | None = None  # for the next round

    def keep_shown(self) -> None:
        """Copy this rank's model, which then replaces the start of the next round in `showing_mixed`."""
        self._mixed, self._shown = None, SavedWeights(self.model)

    def keep_mixed(self) -> None:
        """Copy this rank's model at the start of a round. So one rank can validate it without the others."""
        self._mixed, self._shown = self._shown or SavedWeights(self.model), None

    @contextmanager
    def showing_mixed(self) -> Iterator[None]:
        self._shard()
        with swapped(self.model, self._mixed.restore if self._mixed else ignore):
            yield
            self._shard()

    def send(self, command: RankCommand, round: int = 0, is_fitted: bool = False) -> None:
        dist.broadcast(torch.tensor([int(command), round, int(is_fitted)]), src=0, group=self._commands)

    def receive(self) -> tuple[RankCommand, int, bool]:
        """Return the next command, with the `round` and `is_fitted` of `LoopState` if it gives the script a model."""
        message = torch.tensor([0, 0, 0])
        dist.broadcast(message, src=0, group=self._commands)
        command, round, is_fitted = message.tolist()
        return RankCommand(command), round, bool(is_fitted)

    def gather(self, *, frozen_too: bool = False) -> dict[str, Tensor]:
        """Gather the model's tensors on the CPU of rank 0. The other ranks get an empty dict."""
        from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

        self._shard()
        skips_frozen = not (frozen_too or self.thaws)
        options = StateDictOptions(full_state_dict=True, cpu_offload=True, ignore_frozen_params=skips_frozen)
        found = get_model_state_dict(self.model, options=options)
        return {name: tensor for name, tensor in found.items() if isinstance(tensor, Tensor)}

    def scatter(self, whole: dict[str, Tensor]) -> None:
        """Load the tensors `whole` of rank 0 into the model. Other tensors are unchanged."""
        from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict

        self._shard()
        options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True, strict=False)
        set_model_state_dict(self.model, {**whole}, options=options)  # a copy, because the call changes the dict

    def gather_states(self, state: LoopState) -> list[bytes]:
        """Return the loop states of all ranks on rank 0."""
        states = [b""] * dist.get_world_size()
        dist.gather_object(state.dump(), states if dist.get_rank() == 0 else None, dst=0, group=self._commands)
        return states

    def scatter_states(self, states: list[bytes] | None) -> bytes:
        """Return this rank's entry of the `states` of rank 0."""
        own = [b""]
        dist.scatter_object_list(own, states, src=0, group=self._commands)
        return own[0]

    def spread_squares(self, optimizers: ScriptOptimizers) -> None:
        """Copy the squares of Adam from rank 0 to all ranks, whose replicas would otherwise drift apart."""
        optimizers.search()
        for state in optimizers.adam_states():
            squares = state.squares.cpu()
            dist.broadcast(squares, src=0, group=self._commands)
            state.squares.copy_(squares)

    def spread_ball(self, ball: Ball | None) -> Ball | None:
        """Return the `ball` of rank 0."""
        balls = [ball]
        dist.broadcast_object_list(balls, src=0, group=self._commands)
        return balls[0]

    def _shard(self) -> None:
        """Reshard the model, because an evaluation leaves some layers gathered."""
        from torch.distributed.fsdp import FSDPModule

        for layer in self.model.modules():
            if isinstance(layer, FSDPModule):
                layer.reshard()

    @torch.no_grad()
    def evaluate_on_ranks(self, evaluate: Evaluate) -> float:
        with evaluating(self.model):
            return float(evaluate(self.model))


def cpu_replica(
    layer: nn.Module, whole: dict[str, Tensor], made: dict[nn.Parameter, nn.Parameter], at: str = ""
) -> nn.Module:
    """Return a module tree of the same classes with the tensors in `whole`. It can be inspected but not called."""
    from torch.distributed.fsdp import FSDPModule

    for name, inner in layer.named_children():
        if name in ("_orig_mod", "_checkpoint_wrapped_module"):  # torch omits these wrappers from the names in `whole`
            return cpu_replica(inner, whole, made, at)
    kind = next(kind for kind in type(layer).__mro__ if not issubclass(kind, FSDPModule))
    replica = cast("nn.Module", object.__new__(kind))
    nn.Module.__init__(replica)
    for name, parameter in layer._parameters.items():
        replica._parameters[name] = None
        if parameter is not None:
            if parameter not in made:
                made[parameter] = nn.Parameter(whole[at + name], parameter.requires_grad)
            replica._parameters[name] = made[parameter]
            whole[at + name] = made[parameter].detach()  # layers may share a parameter
    for name, buffer in layer._buffers.items():
        replica._buffers[name] = whole.get(at + name, buffer)
    replica._non_persistent_buffers_set = set(layer._non_persistent_buffers_set)
    for name, child in layer._modules.items():
        replica._modules[name] = None if child is None else cpu_replica(child, whole, made, f"{at}{name}.")
    return replica
