"""Makes a script's loop the trainer of its daemon. It is the shell around `Lifecycle`. Imports torch.

    join     answers the daemon until it requests local steps, then returns to the script
    step     counts a step; after the last step of a round, it answers the daemon until the next round starts
    finish   answers without local steps until the model is final
    stop     lets the script take one more step if its state is open, and then saves without that step

So the script needs only one thread, and the daemon sees the same protocol as from `peer.train.trainer.worker`.
"""

import contextlib
import math
import socket
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import NoReturn

from msgspec.structs import replace
from torch import Tensor

from peer.config.protocols import traits_of
from peer.core.run.position import Position, Restart
from peer.core.sources import Source
from peer.errors import NO_CAUSE, ConfigError, StoreError, TrainerError, UnsafeScriptError
from peer.script.lifecycle import NO_SAMPLES, NO_STEP, Event, Lifecycle, Phase
from peer.script.local_buffers import ConstantBuffers
from peer.script.observer import interpreter
from peer.script.position.place import Guidance
from peer.script.position.way_back import UnkeptRates, WayBack
from peer.script.process import (
    RankCommand,
    ScriptProcess,
    is_distributed,
)
from peer.script.rehearsal import RehearsedLoop, StepRecord, rehearsed_loop
from peer.script.resuming import SavedLoop
from peer.script.script import Script
from peer.script.session import NO_EVALUATE, RoundsOver, ScriptSession
from peer.script.stand_in import handover_of
from peer.script.trainer import ScriptTrainer
from peer.script.watches import LoopWatch
from peer.train.client import protocol
from peer.train.client.notices import LEFT_AFTER_RETURN, MISSED, Topic
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.requests import Train, TrainerAck, TrainerOpened
from peer.train.client.settings import TrainConfig, can_reconfigure
from peer.train.trainer.worker import CommandServer, DaemonChannel, InterruptedCommand


class AnsweringSession(ScriptSession):
    """The loop of a script that a daemon has started.

    If the script has run its last lines in an earlier process, the constructor answers the daemon and never returns.
    """

    def __init__(
        self,
        script: Script,
        site: ScriptProcess,
        connection: socket.socket,
        build_trainer: Callable[..., ScriptTrainer],
    ) -> None:
        super().__init__(site.state)
        self._build_trainer = build_trainer
        self._script, self._site = script, site
        self._has_ranks = is_distributed()
        self._channel = DaemonChannel(connection)
        self._watch = self._new_watch()
        # torch raises RuntimeError if another rank has ended. The launcher then reports the real cause.
        fatal = (RuntimeError,) if self._has_ranks else ()
        self._service = CommandServer(self._channel, self._new_trainer, fatal, self._resume)
        self._commands = self._channel.commands()
        self._life, self._signals = Lifecycle(ScriptEndRecord()), interpreter.SignalWatch()
        self._pending: protocol.Command | None = None  # the command that waits for the current local steps
        self._is_ahead = False  # with pieces: all processes continue their steps, unless `_collect` interrupts them
        self._final: Tensor | None = None  # the model [D] for the last lines, which a version does not replace
        self._failure = ""
        self._cause = NO_CAUSE  # of that failure
        self._steps_in_main_thread = False
        self._lacks_exit_code = False
        self._needs_encore = False
        self._has_gone_back = False  # in this process
        self._config: TrainConfig | None = None
        self._saved: SavedLoop | None = None
        self._buffers: ConstantBuffers | None = None  # from the moment when the checkpoint is loaded
        self._rehearsal: RehearsedLoop | None = None
        self._unkept: UnkeptRates | None = None
        self._channel.progress("joining")
        self._answer()
        if self._life.phase is Phase.STOPPED:
            self._stop()
        if self._life.phase is not Phase.LOOP:
            self._trainer.show(self._final)
            self._site.guide(self._guidance_after_end())
            self._site.broadcast(RankCommand.START)  # the script runs an encore, or a step whose `step` call ends it
        self._may_unwind = True

    def finish(self) -> None:
        command, cursor = self._pending, self._state.cursor
        if cursor.way_back is not None:
            cursor.way_back.give_up()
        cursor.encore.end()
        if command is not None:
            self._observe_averages()
            self._site.broadcast(RankCommand.GATHER)
        interruption = self._interruption()
        if isinstance(command, protocol.Close):
            self._close_after_loop(command, is_interrupted=bool(interruption))
        elif interruption:
            self._pending = None
            self._note(Event.SIGNAL_ENDS_LOOP, interruption)
        elif command is not None:
            if self._has_no_steps:
                raise TrainerError(self._no_step)
            if self._has_skipped_whole_loop:
                self._note_end_of_loop()
                self._save()
                self._restart()
            elif cursor.may_lack_items and not cursor.is_exhausted:
                self._save()
                self._restart()
            else:
                self._check_early_end()
                self._end_loop(command, is_current=True)
                self._answer()
        self._leave_loop()

    def notice(self, topic: Topic, says: str) -> None:
        """Show a notice in `status`."""
        self._channel.notice(topic, says)

    def note_missed(self, what: str, error: str) -> None:
        self.notice(MISSED, f"This site has missed {what}: {error}.")

    def _take_step(self, loss: Tensor | float) -> None:
        self._steps_in_main_thread = interpreter.is_main_thread()
        if (command := self._pending) is not None:
            super()._take_step(loss)
            if isinstance(command, protocol.Close):
                self._close(command)
            else:
                self._count(command, loss)
                self._note_signal()
        self._continue()

    def _continue(self) -> None:
        """Return to the script's loop, or end it."""
        if self._life.phase is not Phase.LOOP:
            self._leave_loop()
            raise RoundsOver
        if self._rehearsal:
            self._rehearsal.begin_step()

    def _drop_step(self) -> None:
        super()._drop_step()
        if self._pending is not None:
            self._site.counter.forget()
            self._state.trained = ()
            with contextlib.suppress(InterruptedCommand):  # the next real step raises it again
                self._channel.progress("training")

    def _step_on_way_back(self, way_back: WayBack) -> None:
        if self._channel.is_closing() or way_back.is_too_long:
            self._give_up()
        with contextlib.suppress(InterruptedCommand):
            self._channel.progress("training")
        self._site.broadcast(RankCommand.CONTINUE)

    def _read_score(self) -> float:
        if (value := self._state.score.value) is not None:
            return value
        self._check_score()
        if self._trainer.only_measures:  # it has no round whose scores the sites could send
            return self._trainer.last_score
        value = self._channel.ask_for_score(self._state.score.round)
        if value is None:  # the daemon is stopping
            value = (math.nan, *self._state.cursor.place.scores)[-1]
        self._site.share_first_score(value)
        return value

    def _check_score(self) -> None:
        config = self._trainer.learner.config
        if self._script.evaluate is None:
            raise TrainerError(NO_EVALUATE)
        if not config.disclosure.allows(Source.HELD_OUT_SCORE):
            why = config.disclosure.why_hidden
            kind = UnsafeScriptError if config.privacy.epsilon else TrainerError
            raise kind(f"swarm.score is not available, because {why}; use a fixed schedule and number of epochs")
        if not traits_of(config.protocol).mixes_in_rounds:
            raise TrainerError(f"swarm.score needs the protocol 'rounds', but this swarm has {config.protocol!r}")

    def _showing_shared(self) -> AbstractContextManager[None]:
        return contextlib.nullcontext() if self._pending is None else self._site.showing(self._trainer.show)

    def _guidance_after_end(self) -> Guidance:
        has_ended = self._end.has_loop_ended
        return Guidance(is_over=True, has_loop_ended=has_ended, wants_encores=has_ended and self._state.wants_encores)

    def _new_watch(self) -> LoopWatch | None:
        return LoopWatch(self._script.trained, self._state, self._channel.notice)

    @property
    def _has_no_steps(self) -> bool:
        """A loop over rounds may be over before a late site joins."""
        return not self._state.steps and not self._state.counts_rounds

    @property
    def _no_step(self) -> str:
        """The error for `_has_no_steps`."""
        return NO_STEP if self._script.samples or self._script.is_client else NO_SAMPLES

    @property
    def _has_skipped_whole_loop(self) -> bool:
        """Whether a loop that begins at `steps` has turned out empty. Only another start can give it an encore."""
        cursor = self._state.cursor
        return self._begins_at_steps and not (cursor.has_stepped or cursor.encore.num_dropped) and bool(cursor.steps)

    def _check_early_end(self) -> None:
        cursor = self._state.cursor
        if cursor.turned_at is not None and not cursor.is_exhausted:
            says = f"The script went back from step {cursor.turned_at}, and left its loop at step {cursor.steps}."
            self.notice(LEFT_AFTER_RETURN, says)
            cursor.turned_at = None

    def _note_signal(self) -> str:
        """Return the name of a new one, or ""."""
        if name := self._signals.take():
            self._life.note_signal(name, self._state.steps - self._state.cursor.place.missed, self._trainer.epoch_steps)
        return name

    def _interruption(self, *, is_exiting: bool = False) -> str:
        """Return why the script is unfinished if it ends now, or "".

        An exhausted loop has finished. But without `with`, a signal after its last step may have cut the last lines.
        """
        cursor, name = self._state.cursor, self._note_signal()
        if cursor.is_exhausted and not (is_exiting and name in interpreter.ENDING):
            return ""
        return self._life.interruption(cursor.place.steps, cursor.place.missed)

    def _count(self, command: protocol.Command, loss: Tensor | float) -> None:
        trainer = self._trainer
        try:
            if self._watch:
                self._watch.note_step()
            is_needed = trainer.count(loss)
            self._follow_waypoint()
            if self._rehearsal:
                self._rehearsal.end_step(self._step_record())
        except InterruptedCommand:
            trainer.drop()
        except ConfigError as error:
            trainer.drop()
            self._reject(command, error)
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

    def _reject(self, command: protocol.Command, error: ConfigError) -> None:
        """Answer `command` with an error that ends the daemon, because a restart would not help."""
        self._service.attempt(command, partial(_raise, error))

    def _follow_waypoint(self) -> None:
        """After a round's first step, the saved state is that of the round's start."""
        assert self._saved is not None, "the trainer is open"
        self._saved.save_phase_start()
        self._unkept = self._unkept or UnkeptRates(self._site.optimizers.working, self._state.parts)
        keeps_one = self._trainer.following.directions.keeps_waypoint
        if self._trainer.has_one_step and self._saved.follow_waypoint(keeps_one):
            self._report()

    def _step_record(self, *, is_end: bool = False) -> StepRecord:
        cursor = self._state.cursor
        return StepRecord(cursor.place.steps, cursor.done_epochs, self._state.round, is_end)

    def _collect(self) -> None:
        """Give the trainer the model after the script's steps."""
        self._is_ahead = False
        if self._watch:
            self._watch.note_trained()
        self._site.broadcast(RankCommand.GATHER)
        self._trainer.keep()
        if self._buffers and (constant := self._buffers.look()) is not None:
            self._channel.send(protocol.BufferReport(constant))

    def _end_loop(self, command: protocol.Command, *, is_current: bool) -> None:
        """Answer `command` with the steps so far. Discard them unless the site's model `is_current`."""
        assert isinstance(command, protocol.RunRequest), "no other command waits for local steps"
        trainer, self._pending = self._trainer, None
        self._is_ahead = False
        self._site.broadcast(RankCommand.ACCEPT_STEPS)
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
        self._note(Event.LOOP_ENDS)
        config = trainer.learner.config
        if not (traits_of(config.protocol).all_members_train or config.total_rounds or config.has_versions):
            self._note(Event.MODEL_IS_FINAL)  # no final model will come

    def _note_end_of_loop(self) -> None:
        """Record the end in a process that must stop. The next one waits for the final model."""
        self._site.broadcast(RankCommand.ACCEPT_STEPS)
        self._trainer.end_loop()
        self._note(Event.LOOP_ENDS)

    def _leave_loop(self) -> None:
        """Give all processes of the script the final model, which discards any step since the last round."""
        if self._life.phase is Phase.STOPPED:
            self._stop()
        self._state.cursor.leave()
        self._signals.take()  # only later ones interrupt the last lines
        if self._life.phase is not Phase.INTERRUPTED:
            self._trainer.show(self._final)
        self._site.share_score()
        self._site.broadcast(RankCommand.OVER)
        self._note_mix()
        self._site = self._site.alone()

    def _answer(self) -> None:
        """Answer the daemon until it requests local steps, or until the script must leave its loop."""
        self._pending = None
        while self._life.answers_daemon and self._may_wait():
            command = next(self._commands, None) or interpreter.end_without_unwinding()
            if isinstance(command, protocol.Close):
                if not self._begin_last_step(command):
                    self._close(command)
                return
            is_light = isinstance(command, protocol.RunRequest) and not self._trainer.needs_model(command.request)
            if self._is_ahead and not is_light:
                self._collect()
            match command:
                case protocol.RunRequest() if self._begin(command):
                    return
                case protocol.OpenTrainer():
                    self._open(command)
                case protocol.EndTraining(awaits_version=awaits_version):
                    self._end_training(awaits_version=awaits_version)
                case protocol.Release() if self._service.attempt(command, self._save_for_stand_in):
                    self._part(command, Event.RELEASE)
        self._state.round = self._trainer.learner.cycle

    def _may_wait(self) -> bool:
        """Return False if the process must no longer wait for commands."""
        return True

    def _begin_last_step(self, command: protocol.Close) -> bool:
        """Return True if the lines after the script's last `swarm.step` must run before it is saved."""
        is_in_loop = self._life.phase is Phase.LOOP and self._service.trainer is not None
        return is_in_loop and self._trainer.begin_last_step() and self._start_steps(command)

    def _close(self, command: protocol.Close, *, saves: bool = True) -> None:
        if self._pending is not None:
            self._pending = None
            self._trainer.drop_last_step()
        if saves:
            self._service.close()
        self._part(command, Event.STOP)

    def _close_after_loop(self, command: protocol.Close, *, is_interrupted: bool) -> None:
        """The script has left its loop instead of that step. An open state must not replace the last checkpoint."""
        if not is_interrupted:
            self._note_end_of_loop()
        self._close(command, saves=not (is_interrupted and self._state.is_open))

    def _end_training(self, *, awaits_version: bool) -> None:
        self._checkpoint()
        if awaits_version:
            self._final = self._trainer.final_model()
        else:
            self._note(Event.MODEL_IS_FINAL)

    def _save_for_stand_in(self) -> bool:
        self._trainer.close()
        return True

    def _part(self, command: protocol.Command, event: Event) -> None:
        """Give the daemon the last answer."""
        self._note(event)
        self._channel.send(protocol.CommandDone(command.id, protocol.encode_result(TrainerAck())))
        if self._life.phase is Phase.STOPPED:
            self._site.broadcast(RankCommand.LEAVE)

    def _begin(self, command: protocol.RunRequest) -> bool:
        """Return True if the script must run before the answer to `command`. Otherwise answer it."""
        self._trainer.following.directions, self._site.newest_score = command.directions, command.score
        if self._must_go_back(command):
            self._go_back(command)
            return True
        begins = self._service.attempt(command, partial(self._trainer.begin, command.request))
        if begins is False:  # None: the daemon has got an error
            self._service.answer(command)
        if begins and self._trainer.following.needs_restart:
            self._save()
            self._restart()
            return True
        return bool(begins) and self._start_steps(command)

    def _must_go_back(self, command: protocol.RunRequest) -> bool:
        request, state = command.request, self._trainer.learner.state
        begins_round = isinstance(request, Train) and not (state.trained and request.round == state.gossip_step)
        restart = command.directions.restart
        is_outdated = restart is Restart.FROM_WAYPOINT and self._saved and self._saved.waypoint is None  # it is used
        return restart is not Restart.NONE and begins_round and not (is_outdated or self._life.has_begun_last_lines)

    def _go_back(self, command: protocol.RunRequest) -> None:
        """Begin the `WayBack`, or else restart."""
        assert self._saved is not None, "the trainer is open"
        assert isinstance(command.request, Train)
        trainer, cursor = self._trainer, self._state.cursor
        may_stay = (
            self._life.phase is Phase.LOOP
            and cursor.can_go_back
            and trainer.following.is_goal_in_phase(command.request.round // trainer.learner.config.gossip_steps)
            and not (self._unkept and self._unkept.have_changed())
        )
        self._save()
        stays = self._saved.go_back(command.directions.restart, may_stay=may_stay)
        self._channel.send(protocol.ScriptReturn())
        if not stays:
            self._restart()
            return
        self._is_ahead = False
        trainer.note_return()
        trainer.show()
        self._site.broadcast(RankCommand.GO_BACK)
        self._note_mix()
        command = replace(command, directions=replace(command.directions, restart=Restart.NONE))
        cursor.way_back = WayBack(self._script.trained, partial(self._arrive, self._saved, command), self._give_up)

    def _arrive(self, saved: SavedLoop, command: protocol.RunRequest) -> None:
        if saved.load():  # the next process names the problem, if it has it too
            self._give_up()
        self._has_gone_back = True
        if self._watch:
            self._watch.note_return()
        self._channel.send(protocol.ScriptReturn(has_arrived=True))
        self._report()
        if not self._begin(command):
            self._answer()
        self._continue()

    def _give_up(self) -> NoReturn:
        self._state.cursor.way_back = None
        self._restart()
        self._stop()

    def _save(self) -> None:
        """Save as for the daemon's stop, and leave its command unanswered."""
        self._pending = None
        self._trainer.drop()
        self._service.close()

    def _restart(self) -> None:
        """End the script. The next process gets the unanswered command."""
        self._channel.send(protocol.ScriptRestart())
        self._note(Event.STOP)
        self._site.broadcast(RankCommand.LEAVE)

    def _start_steps(self, command: protocol.Command) -> bool:
        """Give all processes of the script the model that the trainer has loaded. Return False if that fails."""
        learner = self._trainer.learner
        self._trainer.freeze_if_due()
        if self._is_ahead:
            self._pending = command
            self._site.broadcast(RankCommand.CONTINUE)
            self._trainer.note_running()
            return True
        self._state.round, self._final = learner.cycle, None
        if learner.method.features.mean_of_two or learner.turns.has_pieces:
            self._site.spread_shared(self._trainer.show)
        try:
            self._site.broadcast(RankCommand.START)
        except ConfigError as error:
            self._reject(command, error)
            return False
        self._pending, self._is_ahead = command, learner.turns.has_pieces
        if self._watch:
            self._watch.note_mixed()
        self._note_mix()
        self._trainer.note_running()
        return True

    def _note(self, event: Event, failure: str = "") -> None:
        self._life.note(event)
        if self._rehearsal and self._life.has_begun_last_lines:
            self._rehearsal.note_last_lines()
        self._failure = self._failure or failure[: protocol.MAX_TEXT]
        self._report()

    def _report(self) -> None:
        if self._service.trainer is None or self._saved is None:
            return
        handover = handover_of(self._script, self._trainer.learner, self._saved.opened)
        report = protocol.ScriptReport(
            end=self._end,
            end_file=self._saved.files.end,
            has_begun_last_lines=self._life.has_begun_last_lines,
            failure=self._failure,
            cause=self._cause,
            handover=handover,
            attempt=self._saved.files.attempt,
            lacks_exit_code=self._lacks_exit_code,
            waypoint=self._saved.waypoint,
            pass_steps=self._state.cursor.place.pass_steps,
            needs_encore=self._needs_encore,
        )
        self._channel.send(report)

    @property
    def _end(self) -> ScriptEndRecord:
        return self._life.record(self._state.steps, self._trainer.learner.config.total_rounds)

    def _open(self, command: protocol.OpenTrainer) -> None:
        if self._config is not None and not can_reconfigure(self._config, command.config):
            self._service.close()
            self._service.trainer = None
        self._config = command.config
        self._rehearsal = rehearsed_loop(command.config.folder, partial(self._channel.progress, "training"))
        self._service.answer(command)

    def _resume(self, opened: TrainerOpened) -> None:
        if self._saved is None:
            self._saved = SavedLoop(self._trainer, self._site, opened)
            self._life = Lifecycle(self._saved.end)
            self._buffers = ConstantBuffers(self._script.trained, self._trainer.learner.space)
        if self._life.phase is Phase.WAITING:
            self._skip_steps()
        elif self._life.phase is Phase.SERVING:
            self._trainer.end_loop()
        self._report()

    def _checkpoint(self) -> None:
        try:
            self._trainer.checkpoint()
        except StoreError as error:
            self._channel.notice("checkpoint_not_saved", str(error))

    def _copy_state(self) -> Callable[[], None]:
        assert self._saved is not None, "the trainer is open"
        if self._lacks_exit_code:  # the daemon saves the end, if that code is 0
            return self._saved.copy(self._saved.end, with_state=False)
        return self._saved.copy(self._end, with_state=not self._life.has_begun_last_lines)

    @property
    def _trainer(self) -> ScriptTrainer:
        trainer = self._service.trainer
        assert trainer is not None, "it is open before anything else"
        return trainer

    def _new_trainer(self, command: protocol.OpenTrainer) -> ScriptTrainer:
        channel = self._channel
        self._state.is_fitted = command.config.script_fit != "off"
        trainer = self._build_trainer(
            command.config,
            self._script.with_role(command.config, channel.ask_whether_to_measure),
            process=self._site,
            on_progress=channel.progress,
            on_notice=channel.notice,
            on_checkpoint=self._copy_state,
            is_hurried=channel.is_hurried,
        )
        trainer.following.on_post = self._post
        if self._life.phase is Phase.SERVING:
            trainer.note_exit(can_evaluate=not self._has_ranks)
        return trainer

    def _post(self, position: Position) -> None:
        if self._rehearsal and position.has_ended:
            self._rehearsal.record(self._step_record(is_end=True))
        has_position = not (self._script.is_client or self._trainer.only_measures)  # a client counts the swarm's rounds
        if self._saved and has_position:
            position = replace(position, attempt=self._saved.files.attempt, usual_norms=self._trainer.posted_norms)
            self._channel.send(protocol.PositionReport(position))


def _raise(error: BaseException) -> NoReturn:
    raise error
