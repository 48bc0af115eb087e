"""Turns a training script into this device's trainer process, for `murmuration run DIR -- python train.py`.

    join     answers the daemon until it requests local steps, then returns to the script
    step     counts a step; after the last step of a round, it answers the daemon until the next round starts
    finish   at the end of the script's loop: answers without local steps until the model is final
    exit     after the script's last line: answers without local steps until the daemon stops

So the script needs only one thread, and the daemon sees the same protocol as from `peer.train.trainer.worker`. The
socket is the script's standard input, because launchers such as `torchrun` pass that on.

With several processes, DDP or `fully_shard` runs the steps. Only rank 0 talks to the daemon. The other ranks wait for a
command from rank 0 in `join` and after each step. They may run on other machines, which have no daemon.
"""

from __future__ import annotations

import atexit
import contextlib
import enum
import gc
import io
import math
import os
import socket
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import NoReturn, Self

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from peer.config.protocols import traits_of
from peer.errors import ConfigError, StoreError, TrainerError
from peer.evaluation.metrics import name_of
from peer.train.client import protocol
from peer.train.client.app_requests import AppState
from peer.train.client.process import SOCKET_VARIABLE
from peer.train.client.requests import TrainerOpened
from peer.train.client.settings import LATER_JOIN_LINE, LOCAL_AVERAGE, MISSED, UNMIXED, TrainConfig
from peer.train.failures import describe_error
from peer.train.hardware.defaults import script_defaults
from peer.train.models.master_weights import MasterWeights
from peer.train.models.watch import OverwriteMonitor, trained_parameters
from peer.train.script.adapters import adapter_of
from peer.train.script.files import ScriptEndRecord, ScriptFiles, script_hash
from peer.train.script.moving_average import MovingAverage, averages_of, following
from peer.train.script.process import (
    LoopState,
    Modules,
    RankCommand,
    ScriptProcess,
    Stateful,
    as_one_module,
    is_distributed,
)
from peer.train.script.ranks import FollowerRank, LeaderRank
from peer.train.script.scores import function_name
from peer.train.script.script import Evaluate, FlowerClient, Script
from peer.train.script.trainer import ScriptTrainer
from peer.train.script.unmixed import LocalAverageWatch, UnmixedWatch
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.worker import CommandServer, DaemonChannel, InterruptedCommand, end_with_daemon, leave

_joins: list[LoopState] = []  # of this process under a daemon, which has only one model


class RoundsOver(SystemExit):
    """Raised when all rounds are done. It ends the script, or the `with` block of its swarm."""


class ScriptSession:
    """A script's handle on its swarm. This base class only counts steps, and is used when there is no daemon."""

    def __init__(self, state: LoopState) -> None:
        self._state = state
        self._shows_shared = False

    @property
    def steps(self) -> int:
        """The number of calls of `step` so far. After a restart it continues from the newest checkpoint."""
        return self._state.steps

    @property
    def round(self) -> int:
        """The number of rounds that the swarm has finished. A site that joins late starts in the swarm's round.

        With `method.pieces` it counts cycles, which have the steps of a usual round.
        """
        return self._state.round

    def step(self, loss: Tensor | float = math.nan) -> None:  # noqa: ARG002  subclasses report it
        """Call this after each step of the optimizer and its schedule, with the loss of the batch."""
        if self._shows_shared:
            raise TrainerError("swarm.step was called inside `with swarm.shared()`, whose end would undo the step")
        self._state.steps += 1
        self._observe_averages()

    @property
    def is_fitted(self) -> bool:
        """For the callbacks: whether the swarm has `method.script_fit`."""
        return self._state.is_fitted

    @property
    def num_mixes(self) -> int:
        """For the callbacks: a number that changes with the weights of `shared`."""
        return self._state.round

    @contextlib.contextmanager
    def shared(self) -> Iterator[None]:
        """Give the model the swarm's newest weights inside a `with` block, for validation and checkpoints.

        The block's end restores the local weights. It needs no other process of the script, and no neighbour.
        """
        if self._shows_shared:
            yield
            return
        self._shows_shared = True
        try:
            with following(self._state.averages, self._showing_shared()):
                yield
        finally:
            self._shows_shared = False

    def follow_averages(self, averages: Sequence[MovingAverage]) -> None:
        """For Lightning: add the averages that another callback has made after `join`."""
        if self._state in _joins:  # alone, an average needs no correction
            self._state.averages += averages

    def _observe_averages(self) -> None:
        for average in self._state.averages:
            average.observe()

    def _note_mix(self) -> None:
        """Call this when the script has got other weights."""
        if self._state.averages:
            with following(self._state.averages, self._showing_shared(), is_mixed=True):
                pass

    def _showing_shared(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext()

    def finish(self) -> None:
        """End the loop, and return when the model is final. The end of a `with` block calls this."""

    def count_as(self, examples: int) -> None:
        """For Flower: set the weight of this round's model."""

    def note_missed(self, what: str, error: str) -> None:
        """For Flower: show in `status` that a client has failed."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> bool:
        """Continue after the block with the final model, unless it has failed."""
        if error is None:
            self.finish()
        return isinstance(error, RoundsOver)


class Phase(enum.Enum):
    """How far a script has run. It only moves forward, and may skip `OVER`."""

    LOOP = "loop"  # the script's loop runs, or waits for the daemon
    OVER = "over"  # the script may run its last lines
    EXITED = "exited"  # it has run them, and this process only answers the daemon


class LeaderSession(ScriptSession):
    """The handle of a script that a daemon has started.

    If the script has run its last lines in an earlier process, the constructor answers the daemon and never returns.
    """

    def __init__(self, script: Script, site: ScriptProcess, connection: socket.socket) -> None:
        super().__init__(site.state)
        self._site = site
        self._has_ranks, self._is_client = is_distributed(), script.client is not None
        model = script.model if script.original is None else script.original
        self._masters, self._mixes = MasterWeights(model), OverwriteMonitor(model)
        self._known = [model, *(part for part in site.state.parts if isinstance(part, nn.Module))]
        self._unmixed: UnmixedWatch | None = None  # from the first step on
        self._local_averages: LocalAverageWatch | None = None
        self._channel = DaemonChannel(connection)
        # torch raises RuntimeError if another rank has ended. The launcher then reports the real cause.
        fatal = (RuntimeError,) if self._has_ranks else ()
        self._service = CommandServer(self._channel, partial(self._new_trainer, script), fatal, self._resume)
        self._commands = self._channel.commands()
        self._phase = Phase.LOOP
        self._pending: protocol.Command | None = None  # the command that waits for the current local steps
        self._is_ahead = False  # with pieces: all processes continue their steps, unless `_collect` interrupts them
        self._counts_rounds = False  # the script has read a `round` above 0
        self._has_failed = False  # its exit code is not 0, in any phase
        self._saved_steps, self._saved_end = 0, ScriptEndRecord()
        self._watch_exit()
        self._channel.progress("joining")
        self._answer()
        if self._phase is Phase.OVER:
            self._site.broadcast(RankCommand.START)  # the script runs one step, and that `step` call ends it

    @property
    def round(self) -> int:
        self._counts_rounds = self._state.round > 0
        return self._state.round

    def step(self, loss: Tensor | float = math.nan) -> None:
        if self._pending is not None:
            super().step()
            self._count(self._pending, loss)
        if self._phase is not Phase.LOOP:
            self._release()
            raise RoundsOver

    def finish(self) -> None:
        if self._pending is not None:
            self._observe_averages()
            self._site.broadcast(RankCommand.GATHER)
            self._end_loop(self._pending, is_current=True)
            self._answer()
        self._release()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> bool:
        self._has_failed |= isinstance(error, SystemExit) and bool(error.code)
        return super().__exit__(kind, error, at)

    def _showing_shared(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext() if self._pending is None else self._site.showing(self._trainer.show)

    def count_as(self, examples: int) -> None:
        self._trainer.count_as(examples)

    def note_missed(self, what: str, error: str) -> None:
        self._channel.notice(MISSED, f"{what}: {error}")

    def _advance_app(self, client: FlowerClient | None) -> AppState:
        assert client is not None
        assert client.advance is not None, "only the daemon of an app sends this request"
        self._trainer.show()
        with script_defaults():
            state = client.advance(self, self._trainer.learner.round)
        if state.has_ended:
            self._skip_steps()
            self._checkpoint()
        return state

    def _count(self, command: protocol.Command, loss: Tensor | float) -> None:
        trainer = self._trainer
        if self._unmixed is None and not self._is_client:  # a client's model is not the one that it trains
            self._unmixed = UnmixedWatch(self._known)
            self._local_averages = LocalAverageWatch(self._known[0], self._state.parts, self._state.averages)
        try:
            self._mixes.check()
            is_needed = trainer.count(loss)
        except InterruptedCommand:
            trainer.drop()
        except ConfigError as error:
            trainer.drop()
            self._service.attempt(command, partial(_raise, error))
        else:
            if not is_needed:
                self._site.broadcast(RankCommand.CONTINUE)
                return
            assert isinstance(command, protocol.RunRequest), "no other command waits for local steps"
            if trainer.needs_model(command.request):
                self._collect()
            if not trainer.has_second_part(command.request):
                self._service.answer(command)
            elif self._begin(command):
                return
        self._answer()

    def _collect(self) -> None:
        """Give the trainer the model after the script's steps."""
        self._is_ahead = False
        self._masters.note_trained()
        if self._unmixed is not None and (unmixed := self._unmixed.check(self._masters)):
            self._channel.notice(UNMIXED, unmixed)
        if self._local_averages is not None and (local := self._local_averages.check()):
            self._channel.notice(LOCAL_AVERAGE, local)
        if not self._is_client:  # a whole `fit` may well lead back to the last local model
            self._mixes.note_trained()
        self._site.broadcast(RankCommand.GATHER)
        self._trainer.keep()

    def _end_loop(self, command: protocol.Command, *, is_current: bool) -> None:
        """Answer `command` with the steps so far. Discard them unless the site's model `is_current`."""
        assert isinstance(command, protocol.RunRequest), "no other command waits for local steps"
        if not self.steps and not self._counts_rounds:  # a loop over rounds may be over before a late site joins
            raise TrainerError(
                "the script's loop has ended without a step: call swarm.step(loss) after optimizer.step()"
            )
        trainer, self._pending = self._trainer, None
        self._is_ahead = False
        self._skip_steps()
        if is_current and trainer.has_new_steps:
            trainer.keep()
        else:
            trainer.drop()
            trainer.begin(command.request)
        self._service.answer(command)
        self._checkpoint()

    def _skip_steps(self) -> None:
        """Report the end of the loop to the trainer and the daemon."""
        trainer = self._trainer
        trainer.end_loop()
        self._channel.send(protocol.LoopEnded(self.steps))
        config = trainer.learner.config
        if not (traits_of(config.protocol).all_members_train or config.total_rounds or config.has_versions):
            self._allow_last_lines()  # no final model will come

    def _allow_last_lines(self) -> None:
        if self._phase is Phase.LOOP:
            self._phase = Phase.OVER

    def _release(self) -> None:
        """Give all processes of the script the final model, which discards any step since the last round."""
        self._trainer.show()
        self._site.broadcast(RankCommand.OVER)
        self._note_mix()
        self._site = ScriptProcess(self._site.model, self._state)  # the other ranks may exit now

    def _answer(self) -> None:
        """Answer the daemon until it requests local steps, or until the script may run its last lines."""
        self._pending = None
        while self._phase is not Phase.OVER:
            command = next(self._commands, None)
            if command is None or isinstance(command, protocol.Close):
                self._leave()
            is_light = isinstance(command, protocol.RunRequest) and not self._trainer.needs_model(command.request)
            if self._is_ahead and not is_light:
                self._collect()
            if isinstance(command, protocol.EndTraining):
                self._checkpoint()
                self._allow_last_lines()
                continue
            if not isinstance(command, protocol.RunRequest):
                self._service.answer(command)
            elif self._begin(command):
                return
        self._state.round = self._trainer.learner.cycle
        self._trainer.show()

    def _begin(self, command: protocol.RunRequest) -> bool:
        """Return True if the script must run before the answer to `command`. Otherwise answer it."""
        begins = self._service.attempt(command, partial(self._trainer.begin, command.request))
        if begins is False:  # None: the daemon has got an error
            self._service.answer(command)
        return bool(begins) and self._start_steps(command)

    def _start_steps(self, command: protocol.Command) -> bool:
        """Give all processes of the script the model that the trainer has loaded. Return False if that fails."""
        learner = self._trainer.learner
        if self._is_ahead:
            self._pending = command
            self._site.broadcast(RankCommand.CONTINUE)
            self._trainer.note_running()
            return True
        self._state.round = learner.cycle
        if learner.method.features.mean_of_two or learner.turns.has_pieces:
            self._site.spread_shared(self._trainer.show)
        try:
            self._site.broadcast(RankCommand.START)
        except ConfigError as error:
            self._service.attempt(command, partial(_raise, error))
            return False
        self._pending, self._is_ahead = command, learner.turns.has_pieces
        self._masters.follow()
        self._mixes.note_mixed()
        self._note_mix()
        self._trainer.note_running()
        return True

    def _watch_exit(self) -> None:
        """Serve the daemon after the script's end. An exit handler cannot see the exit code, so wrap `sys.exit`."""
        sys_exit = sys.exit

        def noting_exit(code: str | int | None = None, /) -> NoReturn:
            self._has_failed = bool(code)
            sys_exit(code)

        sys.exit = noting_exit
        atexit.register(self._serve_after_exit)

    def _serve_after_exit(self) -> None:
        """Keep answering after the script's last line, because other members may still need the final model."""
        error = getattr(sys, "last_value", None)
        self._has_failed |= error is not None
        command = self._pending
        if self._phase is not Phase.OVER and (command is None or self._has_failed or not self.steps):
            if command is not None and not self._has_failed:
                self._service.attempt(command, partial(self._end_loop, command, is_current=False))  # reports the cause
            elif command is not None and error is not None and not self._has_ranks:
                self._service.attempt(command, partial(_raise, error))
            return
        _flush_files()
        is_current = command is not None and self._site.update_alone()
        self._site, self._phase = ScriptProcess(self._site.model, self._state), Phase.EXITED
        self._trainer.note_exit(can_evaluate=not self._has_ranks)
        if command is None:
            self._checkpoint()
        else:
            self._end_loop(command, is_current=is_current)
        self._answer()

    def _leave(self) -> NoReturn:
        atexit.unregister(self._serve_after_exit)
        self._service.close()
        self._site.broadcast(RankCommand.LEAVE)
        leave()

    def _resume(self, opened: TrainerOpened) -> None:
        """Continue where an earlier process of this script has stopped."""
        config, notice = self._trainer.learner.config, self._channel.notice
        files = self._files = ScriptFiles(config.folder, script_hash())
        if files.open(has_checkpoint=opened.resumed):
            notice(
                "script_changed", "the script or its arguments have changed; it starts at step 0 with the saved model"
            )
        try:
            keeps_layers = any(isinstance(part, nn.Module) for part in self._state.parts)
            files.write_layout(msgspec.structs.replace(self._trainer.layout, keeps_layers=keeps_layers))
        except StoreError as error:
            notice("script_not_saved", str(error))
        try:
            with heartbeats(self._channel.progress, "resuming"):
                if states := files.read_states():
                    self._site.load_states(states)
        except Exception as error:  # a damaged file, or another optimizer
            notice("script_not_resumed", f"{files.folder}: {describe_error(error)}; the script starts at step 0")
        self._saved_steps, self._saved_end = self.steps, files.read_end(config.total_rounds)
        if self._saved_end.has_exited:
            self._phase = Phase.EXITED
            self._state.steps = self._saved_end.steps  # the saved state may be older
        if self._saved_end.has_loop_ended:
            self._skip_steps()
        if self._phase is Phase.EXITED:
            self._trainer.end_loop()
            sys.stdout.write(f"This script has finished before. To run it again, change it or delete {files.folder}\n")

    def _checkpoint(self) -> None:
        try:
            self._trainer.checkpoint()
        except StoreError as error:
            self._channel.notice("checkpoint_not_saved", str(error))

    def _copy_state(self) -> Callable[[], None]:
        """Copy the script's state for a checkpoint of the model. Return the function that writes it, in any thread."""
        trainer, steps = self._trainer, self.steps
        has_exited = self._phase is Phase.EXITED and not self._has_failed
        has_failed = self._phase is Phase.EXITED and self._has_failed
        total_rounds = trainer.learner.config.total_rounds
        end = ScriptEndRecord(trainer.has_loop_ended, has_exited, total_rounds, steps, has_failed)
        with heartbeats(self._channel.progress, "saving"):
            states = self._site.dump_states() if steps != self._saved_steps and self._phase is Phase.LOOP else []
        return partial(self._write_state, states, end)

    def _write_state(self, states: list[bytes], end: ScriptEndRecord) -> None:
        try:
            if states:
                self._files.write_states(states)
                self._saved_steps = end.steps
            is_news = end != self._saved_end and not self._saved_end.has_exited
            if is_news and (end.has_loop_ended or end.has_exited or end.has_failed):
                self._files.write_end(end)
                self._saved_end = end
        except StoreError as error:
            self._channel.notice("script_not_saved", str(error))

    @property
    def _trainer(self) -> ScriptTrainer:
        trainer = self._service.trainer
        assert trainer is not None, "it is open before anything else"
        return trainer

    def _new_trainer(self, script: Script, config: TrainConfig) -> ScriptTrainer:
        channel = self._channel
        self._state.is_fitted = config.script_fit != "off"
        return ScriptTrainer(
            config,
            script,
            process=self._site,
            on_progress=channel.progress,
            on_notice=channel.notice,
            on_checkpoint=self._copy_state,
            is_hurried=channel.is_hurried,
            advance_app=partial(self._advance_app, script.client),
        )


class FollowerSession(ScriptSession):
    """The handle of a script on any rank other than 0."""

    def __init__(self, follower: FollowerRank) -> None:
        super().__init__(follower.state)
        self._follower = follower
        self._is_over = False
        self._follow()

    def step(self, loss: Tensor | float = math.nan) -> None:
        super().step(loss)  # only the loss of rank 0 is reported
        self._follow()
        if self._is_over:
            raise RoundsOver

    def finish(self) -> None:
        self._observe_averages()
        self._follow()

    def _showing_shared(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext() if self._is_over else self._follower.showing_mixed()

    def _follow(self) -> None:
        if not self._is_over:
            command = self._follower.follow()
            if command is RankCommand.LEAVE:
                leave()
            self._is_over = command is RankCommand.OVER
            if command is not RankCommand.CONTINUE:
                self._note_mix()


def join_swarm(
    model: Modules,
    samples: int,
    evaluate: Evaluate | None,
    keep: Sequence[Stateful] = (),
    *,
    by_epochs: bool | None = None,
    unfreezes: bool | None = None,
    client: FlowerClient | None = None,
    batch_size: int | None = None,
    epoch_steps: int | None = None,
    higher_is_better: bool | None = None,
    is_resumed: bool = False,
    average: object = None,
    statistics: str = "shared",
) -> ScriptSession:
    """Implement `murmuration.join`. `Script` describes the further arguments."""
    if batch_size is not None and not (isinstance(batch_size, int) and batch_size > 0):
        raise TrainerError(f"murmuration.join: `batch_size` is the number of samples in a step, not {batch_size!r}")
    if not isinstance(keep, list | tuple) or not all(isinstance(part, Stateful) for part in keep):
        raise TrainerError("murmuration.join: `keep` is a list of objects with a state_dict, such as [optimizer]")
    if statistics not in ("shared", "local"):
        raise TrainerError(f'murmuration.join: `statistics` is "shared" or "local", not {statistics!r}')
    averages = [] if average is None else averages_of(average, as_one_module(model), is_resumed=is_resumed)
    has_daemon = SOCKET_VARIABLE in os.environ
    if not (_has_leader_daemon(has_daemon) if is_distributed() else has_daemon):
        if _joins:
            sys.stderr.write(f"\n{LATER_JOIN_LINE}\n")  # the daemon reads the output even after the last round
        else:
            warnings.warn(f"training alone; in a swarm: murmuration run DIR -- python {sys.argv[0]}", stacklevel=3)
        return ScriptSession(LoopState(keep))
    state = LoopState(keep, averages)
    _joins.append(state)
    model = as_one_module(model)
    trained_parameters(model)  # so that `shared` also restores those that the loop freezes for a while
    if not has_daemon:  # a rank on another machine; it ends when its connection to rank 0 does
        return FollowerSession(FollowerRank(model, evaluate, state, unfreezes))
    connection = _take_socket()
    end_with_daemon(connection)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not is_distributed():
        raise TrainerError("call torch.distributed.init_process_group before murmuration.join")
    site = ScriptProcess(model, state)
    if is_distributed():
        if dist.get_rank() > 0:
            return FollowerSession(FollowerRank(model, evaluate, state, unfreezes))
        site = LeaderRank(model, state, unfreezes)
    script = Script(
        site.model,
        samples,
        None if evaluate is None else site.evaluated(evaluate),
        name_of(evaluate),
        has_parts=bool(keep),
        by_epochs=by_epochs,
        unfreezes=unfreezes,
        original=model if is_distributed() else None,
        client=client,
        batch_size=batch_size,
        epoch_steps=epoch_steps,
        higher_is_better=higher_is_better,
        is_resumed=is_resumed,
        adapter=adapter_of(site.model),
        function=function_name(evaluate),
        has_local_statistics=statistics == "local",
    )
    return LeaderSession(script, site, connection)


def _has_leader_daemon(has_daemon: bool) -> bool:
    """Return whether a daemon has started rank 0. All ranks call this together.

    Raises `TrainerError` on all ranks if a daemon runs on another machine than rank 0, because it would wait forever.
    """
    is_elsewhere = os.environ.get("GROUP_RANK", "0") != "0"  # torchrun's number of this machine
    places = [has_daemon and dist.get_rank() == 0, has_daemon and is_elsewhere]
    daemons = torch.tensor(places, dtype=torch.int64, device="cpu")
    group = dist.new_group(backend="gloo")
    dist.all_reduce(daemons, group=group)
    dist.destroy_process_group(group)
    with_leader, elsewhere = daemons.tolist()
    if elsewhere:
        raise TrainerError(
            "only the machine with --node-rank 0 uses `murmuration run`; start torchrun alone on the others"
        )
    return bool(with_leader)


def _flush_files() -> None:
    """Flush the files that the script has left open. Python would do that at the end, which this process delays."""
    for file in gc.get_objects():
        if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            with contextlib.suppress(OSError, ValueError):  # it is closed
                file.flush()


def _take_socket() -> socket.socket:
    """Return the connection to the daemon, and keep later child processes from inheriting it."""
    number = int(os.environ.pop(SOCKET_VARIABLE))
    try:
        connection = socket.socket(fileno=os.dup(number))
    except OSError as error:
        raise TrainerError(
            f"{sys.argv[0]}: its standard input does not lead to the daemon ({error.strerror}): the launcher of the"
            " script must pass it on"
        ) from error
    with Path(os.devnull).open() as nothing:
        os.dup2(nothing.fileno(), number)
    return connection


def _raise(error: BaseException) -> NoReturn:
    raise error
