"""Makes the processes of one `torchrun` act as one member. Imports torch."""

import hashlib
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import Tensor, nn

from aggregation.param_space import ParamSpace, is_frozen
from peer.errors import ConfigError, TrainerError
from peer.script.copies import SavedWeights
from peer.script.gloo import new_gloo_group
from peer.script.master_weights import MasterWeights
from peer.script.metrics import Evaluate, Function, Metrics
from peer.script.observer.batches import SampleCounter
from peer.script.observer.freezing import Norms, ScriptFreezer
from peer.script.observer.interpreter import at_exit
from peer.script.observer.optimizers import ScriptOptimizers
from peer.script.position.place import Guidance
from peer.script.process import (
    RankCommand,
    ScriptProcess,
    measured,
    run_locally,
    sharpened,
    swapped,
    unwrap_model,
)
from peer.script.saved_states import SavedState
from peer.script.sharpness import Ball, SecondGradient
from peer.script.state import LoopState
from peer.train.failures import Attempt
from peer.train.models.layout import local_part, unfreezable_parameters, unwrapped
from peer.train.models.modes import rewriting
from peer.train.models.replica import replica_of
from peer.train.models.watch import named
from peer.train.oracles.base import ignore

GIVING_MODEL = (RankCommand.START, RankCommand.GO_BACK, RankCommand.OVER)


class LeaderRank(ScriptProcess):
    """Rank 0 of a multi-process script. Its trainer uses a CPU replica of the model, because no rank has all shards."""

    def __init__(
        self, model: nn.Module, state: LoopState, unfreezes: bool | None, freezer: ScriptFreezer | None = None
    ) -> None:
        super().__init__(model, state, freezer)
        self.counter = SampleCounter(model, dist.get_world_size())
        self._group = _Group(model, unfreezes)
        live, changing = self._group.tensors(), self._group.changing_names()
        copied = {*changing, *(name for name, tensor in live.items() if _is_sharded(tensor))}
        whole = self._group.gather([name for name in live if name in copied])
        copies = {live[name]: _copy_like(live[name], values) for name, values in whole.items()}
        self.model = replica_of(self._group.model, copies)
        self._sent = {name: copies[live[name]].detach() for name in changing}  # the replica's tensors
        self._has_trained = False
        self._is_verified = False  # all ranks had the right weights after the first mix

    def note_exchanged(self, space: ParamSpace) -> None:
        exchanged = {self.model.get_parameter(one.name) for one in space.segments if one.is_frozen}
        parameters = unwrapped(self.model).named_parameters()
        self._sent |= {name: one.detach() for name, one in parameters if one in exchanged}

    def alone(self) -> ScriptProcess:
        return ScriptProcess(self.model, self.state)

    def guide(self, guidance: Guidance) -> None:
        super().guide(guidance)
        self._group.send(RankCommand.GUIDE)
        self._group.spread(guidance)

    def share_score(self) -> None:
        newest, before = self.newest_score, self.state.score
        if newest.has_news or before.has_news or newest.num_sites != before.num_sites:
            self._group.send(RankCommand.SCORE)
            self._group.spread(newest)
        super().share_score()

    def share_first_score(self, value: float) -> None:
        super().share_first_score(value)
        self._group.send_later(RankCommand.FIRST_SCORE, *struct.unpack("q", struct.pack("d", value)))

    def spread_squares(self) -> None:
        self._group.send(RankCommand.SQUARES)
        self._group.spread_squares(self.optimizers)

    def sharpen(self, ball: Ball | None) -> None:
        super().sharpen(ball)
        self._group.send(RankCommand.SHARPEN)
        self._group.spread(ball)

    def freeze(self, norms: Norms) -> None:
        super().freeze(norms)
        self._group.send(RankCommand.FREEZE)
        self._group.spread(norms)

    def evaluated(self, evaluate: Evaluate, function: Function = "evaluate") -> Callable[[nn.Module], Metrics]:

        def evaluate_on_ranks(_replica: nn.Module) -> Metrics:
            self._load_on_ranks()
            self._group.send(RankCommand.TEST if function == "test" else RankCommand.EVALUATE)
            return measured(self._group.model, evaluate, function)

        return evaluate_on_ranks

    def broadcast(self, command: RankCommand) -> None:
        gives_model = command in GIVING_MODEL
        if gives_model:
            self._load_on_ranks()
            self._verify_ranks()
        self._group.send(command, self.state.round, self.state.is_fitted)
        super().broadcast(command)
        if gives_model:
            self._group.keep_mixed()
        elif command is RankCommand.GATHER:
            self._has_trained = True
            for name, tensor in self._group.gather(list(self._sent)).items():
                self._sent[name].copy_(tensor)

    def spread_shared(self, load: Callable[[], None]) -> None:
        with swapped(self.model, load):
            self._load_on_ranks()
        self._group.send(RankCommand.SHOW)
        self._group.keep_shown()

    def showing(self, load: Callable[[], None]) -> AbstractContextManager[None]:  # noqa: ARG002  all ranks must show the same
        return self._group.showing_mixed()

    def dump_states(self) -> list[bytes]:
        if not self._group.is_sharded:
            return super().dump_states()
        self._group.send(RankCommand.SAVE)
        return self._group.collect(self.state.dump())

    def dump_states_later(self) -> Sequence[SavedState]:
        return self.dump_states() if self._group.is_sharded else super().dump_states_later()

    def dump_phase_starts(self) -> list[bytes]:
        if not self._group.is_sharded:
            return super().dump_phase_starts()
        self._group.send(RankCommand.SAVE_PHASE_START)
        return self._group.collect(self.state.dump_phase_start())

    def load_states(self, states: Sequence[bytes]) -> None:
        num_ranks = dist.get_world_size()
        if len(states) != (num_ranks if self._group.is_sharded else 1):
            raise ValueError(f"it has {len(states)} shards, and the script has {num_ranks} processes")
        self.state.load(states[0])  # first, so that a state that does not fit reaches no other rank
        self._group.send(RankCommand.RESUME)
        self._group.scatter_states([states[rank % len(states)] for rank in range(num_ranks)])

    def update_alone(self) -> bool:
        current = {} if self._group.is_sharded else self._group.tensors()
        if any(name not in current or current[name].shape != tensor.shape for name, tensor in self._sent.items()):
            return False
        for name, tensor in self._sent.items():
            tensor.copy_(current[name].detach())
        return True

    def _load_on_ranks(self) -> None:
        self._group.send(RankCommand.LOAD)
        self._group.scatter(self._sent)

    def _verify_ranks(self) -> None:
        """Compare the weights of all ranks with the replica's, up to the first mix. Raises `ConfigError`."""
        if self._is_verified:
            return
        self._group.send(RankCommand.VERIFY)
        live = self._group.tensors()
        sent = {name: _digest(tensor.to(live[name].dtype)) for name, tensor in self._sent.items()}
        for rank, found in enumerate(self._group.gather_digests(list(sent))):
            if wrong := [name for name, digest in found.items() if digest != sent.get(name)]:
                raise ConfigError(
                    f"rank {rank} of the script does not have the swarm's values of {named(wrong)}; "
                    "all ranks must build the same model, and train it with DistributedDataParallel or fully_shard"
                )
        self._is_verified = self._has_trained


class FollowerRank:
    """Any rank other than 0."""

    def __init__(
        self,
        model: nn.Module,
        evaluate: Evaluate | None,
        state: LoopState,
        unfreezes: bool | None,
        freezer: ScriptFreezer | None = None,
        test: Evaluate | None = None,
    ) -> None:
        self.state = state
        self._freezer = freezer
        self._group = _Group(model, unfreezes)
        self._optimizers = ScriptOptimizers(self._group.model, state.parts)
        self._masters = MasterWeights(model)
        self.model = self._group.model
        self._group.gather()
        self._evaluate, self._test = evaluate, test
        self._second_gradient: SecondGradient | None = None

    def showing_mixed(self) -> AbstractContextManager[None]:
        return self._group.showing_mixed()

    def wait_for_score(self) -> None:
        """Wait until rank 0 has read the score too. Raises `TrainerError`."""
        command, bits, _ = self._group.receive()
        if command is not RankCommand.FIRST_SCORE:
            raise TrainerError("rank 0 must read swarm.score in the same line as the other ranks")
        self._take_first_score(bits)

    def _take_first_score(self, bits: int) -> None:
        (value,) = struct.unpack("d", struct.pack("q", bits))
        self.state.score = replace(self.state.score, value=value)

    def _run_test(self) -> None:
        if self._test is not None:
            with Attempt():  # rank 0 reports a failure, and the run continues
                measured(self.model, self._test, "test")

    def follow(self) -> RankCommand:
        """Run the commands of rank 0 until one is for the script's loop, such as `CONTINUE`. Return that command."""
        while True:
            command, round, is_fitted = self._group.receive()
            if command is RankCommand.GATHER:
                self._masters.note_trained()
                self._group.gather()
            elif command is RankCommand.SAVE:
                self._group.collect(self.state.dump())
            elif command is RankCommand.SAVE_PHASE_START:
                self._group.collect(self.state.dump_phase_start())
            elif command is RankCommand.RESUME:
                self.state.load(self._group.scatter_states(None))
                self._masters.note_return()
            elif command is RankCommand.GUIDE:
                self.state.cursor.guidance = self._group.spread(None)
            elif command is RankCommand.SCORE:
                self.state.note_score(self._group.spread(self.state.score))
            elif command is RankCommand.FIRST_SCORE:
                self._take_first_score(round)
            elif command is RankCommand.SQUARES:
                self._group.spread_squares(self._optimizers)
            elif command is RankCommand.SHARPEN:
                ball = self._group.spread(None)
                self._second_gradient = sharpened(self._group.model, self._second_gradient, ball)
            elif command is RankCommand.FREEZE:
                norms: Norms = self._group.spread(())
                if self._freezer:
                    self._freezer.freeze(norms)
            elif command is RankCommand.LOAD:
                self._group.scatter({})
            elif command is RankCommand.VERIFY:
                self._group.gather_digests()
            elif command is RankCommand.SHOW:
                self._group.keep_shown()
            elif command is RankCommand.EVALUATE:
                if self._evaluate is not None:
                    measured(self.model, self._evaluate)
            elif command is RankCommand.TEST:
                self._run_test()
            elif not run_locally(command, self.state, self._optimizers):
                if command in GIVING_MODEL:
                    self._group.keep_mixed()
                    self._masters.follow()
                    self.state.round = round
                    self.state.is_fitted = is_fitted
                if self._freezer and command is RankCommand.OVER:
                    self._freezer.release()
                return command


class _Group:
    """The collective operations of a script. All ranks call each method together, and rank 0 has the arguments.

    Whole tensors travel between the CPUs, so no rank has to choose a GPU. Shards travel on the GPUs that hold them.
    torch's functions for distributed checkpoints are not used, because they fail for `channels_last` and 8-bit layers.
    Its modules for sharding are imported late, because they would delay every script by a second.
    """

    def __init__(self, model: nn.Module, unfreezes: bool | None) -> None:
        self.model = unwrap_model(model)
        # The parameters show FSDP 1 even if the script passes the module inside its wrapper, as Lightning does.
        if any(getattr(one, "_fsdp_flattened", False) for one in self.model.parameters()):
            raise TrainerError(
                "murmuration.join cannot read a model in FullyShardedDataParallel (FSDP 1); use `fully_shard` or DDP: "
                'fsdp_version=2 in transformers and accelerate, ModelParallelStrategy or "ddp" in Lightning'
            )
        self._unfreezes = unfreezes
        self.is_sharded = any(map(_is_sharded, self.tensors().values()))
        # Commands may wait as long as the daemon does. They use gloo, so they never wait for a GPU.
        self._commands = new_gloo_group(timeout=timedelta(days=365))
        self._unsent: dist.Work | None = None
        self._mixed: SavedWeights | None = None
        self._shown: SavedWeights | None = None  # for the next round
        at_exit(self._close)

    def _close(self) -> None:
        """End the threads of gloo. One that frees a tensor while Python shuts down would abort the process."""
        with suppress(ValueError):  # the script has destroyed all groups
            dist.destroy_process_group(self._commands)
        del self._commands

    def tensors(self) -> dict[str, Tensor]:
        """Return this rank's parameters and saved buffers, by their canonical names."""
        self._shard()
        plain = unwrapped(self.model)
        buffers = [
            (f"{prefix}.{name}".lstrip("."), buffer)
            for prefix, layer in plain.named_modules(remove_duplicate=False)
            for name, buffer in layer.named_buffers(recurse=False)
            if name not in layer._non_persistent_buffers_set  # noqa: SLF001 - `state_dict` would run the script's hooks
            and buffer.layout == torch.strided
        ]
        return dict(chain(plain.named_parameters(remove_duplicate=False), buffers))

    def changing_names(self) -> list[str]:
        """Return the first name of each tensor that training may change."""
        tensors, thawing = self.tensors(), set(unfreezable_parameters(self.model, self._unfreezes))
        names: dict[Tensor, str] = {}
        for name, tensor in tensors.items():
            if tensor in thawing or not is_frozen(tensor):
                names.setdefault(tensor, name)
        return list(names.values())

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
        if self._unsent is not None:
            self._unsent.wait()
            self._unsent = None
        message = torch.tensor([int(command), round, int(is_fitted)], device="cpu")
        dist.broadcast(message, src=0, group=self._commands)

    def send_later(self, command: RankCommand, number: int) -> None:
        """Send `command` without a wait, because the other ranks may first need this one for their next step."""
        message = torch.tensor([int(command), number, 0], device="cpu")
        self._unsent = dist.broadcast(message, src=0, group=self._commands, async_op=True)

    def receive(self) -> tuple[RankCommand, int, bool]:
        """Return the next command, with the `round` and `is_fitted` of `LoopState` if it gives the script a model."""
        message = torch.tensor([0, 0, 0], device="cpu")
        dist.broadcast(message, src=0, group=self._commands)
        command, round, is_fitted = message.tolist()
        return RankCommand(command), round, bool(is_fitted)

    def spread[T](self, value: T) -> T:
        """Return the `value` of rank 0."""
        values = [value]
        dist.broadcast_object_list(values, src=0, group=self._commands)
        return values[0]

    def gather(self, names: Sequence[str] = ()) -> dict[str, Tensor]:
        """Return these tensors whole on rank 0. Those without shards are the model's own."""
        return {name: whole for name, whole in self._whole(names) if dist.get_rank() == 0}

    def gather_digests(self, names: Sequence[str] = ()) -> list[dict[str, bytes]]:
        """Return on rank 0 each rank's hashes of these tensors. Its other trained parameters have an empty hash."""
        trained = {name: b"" for name, one in unwrapped(self.model).named_parameters() if one.requires_grad}
        return self.collect(trained | {name: _digest(whole) for name, whole in self._whole(names)})

    def scatter(self, whole: Mapping[str, Tensor]) -> None:
        """Load the tensors `whole` of rank 0 into the model. Other tensors are unchanged."""
        live = self.tensors()
        forms = self.spread({name: (one.shape, one.dtype) for name, one in whole.items()})
        with rewriting(self.model):
            for name, (shape, dtype) in forms.items():
                values = whole[name] if name in whole else torch.empty(shape, dtype=dtype, device="cpu")
                if name in live and _is_sharded(live[name]):
                    local_part(live[name]).copy_(_own_shard(values, live[name]))
                    continue
                values = self._broadcast(values)
                if name in live:  # rank 0 may have further layers
                    live[name].copy_(values)

    def scatter_states(self, states: list[bytes] | None) -> bytes:
        """Return this rank's entry of the `states` of rank 0."""
        own = [b""]
        dist.scatter_object_list(own, states, src=0, group=self._commands)
        return own[0]

    def spread_squares(self, optimizers: ScriptOptimizers) -> None:
        """Copy the squares of Adam from rank 0 to all ranks, whose replicas would otherwise drift apart."""
        for state in optimizers.adam_states():
            state.squares.copy_(self._broadcast(state.squares))

    def _broadcast(self, tensor: Tensor) -> Tensor:
        """Return the values of rank 0 on the CPU. gloo sends raw memory, so all ranks must use the same order."""
        values = tensor.cpu().contiguous()
        dist.broadcast(_bytes_of(values), src=0, group=self._commands)
        return values

    def collect[T](self, value: T) -> list[T]:
        """Return the values of all ranks on rank 0."""
        values = [value] * dist.get_world_size()
        dist.gather_object(value, values if dist.get_rank() == 0 else None, dst=0, group=self._commands)
        return values

    def _whole(self, names: Sequence[str]) -> Iterator[tuple[str, Tensor]]:
        """Yield the tensors that rank 0 names. Shards are joined one tensor at a time, which spares the GPU."""
        live = self.tensors()
        for name in self.spread(list(names)):
            if name in live:
                yield name, _joined_shards(live[name]) if _is_sharded(live[name]) else live[name].detach()

    def _shard(self) -> None:
        """Reshard the model, because an evaluation leaves some layers gathered."""
        from torch.distributed.fsdp import FSDPModule

        for layer in self.model.modules():
            if isinstance(layer, FSDPModule):
                layer.reshard()


def _is_sharded(tensor: Tensor) -> bool:
    return hasattr(tensor, "device_mesh")


def _on_mesh(values: Tensor, sharded: Any) -> Tensor:
    """Move `values` to the device on which the shards of `sharded` travel. Offloaded shards rest on the CPU."""
    kind = sharded.device_mesh.device_type
    return values.to(sharded.device if sharded.device.type == kind else kind)


def _joined_shards(sharded: Tensor) -> Tensor:
    moved: Any = _on_mesh(sharded.detach(), sharded)
    whole: Tensor = moved.full_tensor().cpu()
    return whole


def _own_shard(values: Tensor, sharded: Any) -> Tensor:
    """Return this rank's part of the `values` of rank 0."""
    from torch.distributed.tensor import distribute_tensor

    return distribute_tensor(_on_mesh(values, sharded), sharded.device_mesh, sharded.placements).to_local()


def _copy_like(tensor: Tensor, values: Tensor) -> Tensor:
    """Return a contiguous copy of `values` on the CPU. It is a parameter if `tensor` is one."""
    copy = values.to("cpu", memory_format=torch.contiguous_format, copy=True)
    return nn.Parameter(copy, tensor.requires_grad) if isinstance(tensor, nn.Parameter) else copy


def _bytes_of(contiguous: Tensor) -> Tensor:
    return contiguous.flatten().view(torch.uint8)


def _digest(tensor: Tensor) -> bytes:
    return hashlib.sha256(_bytes_of(tensor.cpu().contiguous()).numpy().data).digest()
