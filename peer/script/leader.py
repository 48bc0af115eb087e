"""Judges the end of a script's process, whose loop `peer.script.answering` runs. Imports torch.

end    answers without local steps after the last line, if the daemon has not yet released the process
exit   does so for a while if no `script_runner` has reported that line; the daemon then judges the exit code
stop   saves and unwinds a script that waits between two steps, once the daemon has lost its patience

In an exit handler, `evaluate` cannot use a thread pool, because Python has closed all pools by then.
A script without `with` must close its compressed files itself, because its open files are only flushed at its end.
"""

import socket
import time
from collections.abc import Callable

from peer.errors import UnsafeScriptError
from peer.script.answering import AnsweringSession
from peer.script.last_model import LastModel
from peer.script.lifecycle import NEXT, Event, Phase
from peer.script.observer import interpreter
from peer.script.process import ScriptProcess
from peer.script.script import Script
from peer.script.trainer import ScriptTrainer
from peer.train.client import protocol
from peer.train.client.notices import FAILED_AFTER_RETURN
from peer.train.failures import cause_of_exit, describe_exit, summary_of

EXIT_WAIT_S = 60.0  # an exit handler waits this long for the version, because the wrapper's next lines wait too
LONGER_LISTS = "The script has failed after it has repeated epochs. A list of results has these epochs twice."


class LeaderSession(AnsweringSession):
    """The handle of a script that a daemon has started."""

    def __init__(
        self,
        script: Script,
        site: ScriptProcess,
        connection: socket.socket,
        build_trainer: Callable[..., ScriptTrainer] = ScriptTrainer,
    ) -> None:
        self._exit_wait_s = EXIT_WAIT_S  # that is left
        self._main_call = interpreter.MainCall()
        self._last_model: LastModel | None = None  # of a rehearsal, once it is written
        super().__init__(script, site, connection, build_trainer)
        interpreter.after_last_line(self._after_last_line)
        interpreter.at_exit(self._at_exit)
        interpreter.interrupt_when(self._channel.must_close, self._stop_at_once, outside=AnsweringSession.__module__)

    def _may_wait(self) -> bool:
        """Return False if an exit handler has waited for commands long enough."""
        if not self._lacks_exit_code:
            return True
        began = time.monotonic()
        has_command = self._channel.wait_for_command(self._exit_wait_s)
        self._exit_wait_s -= time.monotonic() - began
        return has_command

    def _stop_at_once(self) -> None:
        """Save and unwind a script that does not reach its next `swarm.step`. The other ranks may wait anywhere."""
        if self._life.phase is not Phase.LOOP:
            return
        can_save, self._site = self._site.update_alone(), self._site.alone()
        if self._state.cursor.way_back is not None:
            self._give_up()
        if not isinstance(command := self._pending, protocol.Close):
            self._pending = None
            self._trainer.drop()
            command = next(one for one in self._commands if isinstance(one, protocol.Close))
        if can_save and self._state.take_later_lines():
            self._channel.notice("script_lines_cut", f"step {self._state.steps}")
        self._close(command, saves=can_save)
        self._stop()

    def _after_last_line(self, code: int, error: BaseException | None) -> None:
        """Judge the script's end. Keep answering unless the loop has failed, because a version needs its figures."""
        command, is_in_loop = self._pending, not self._life.has_begun_last_lines
        if is_in_loop and not self._steps_in_main_thread and interpreter.has_other_threads():
            return  # one of them may run the loop; Python waits for it before `_at_exit`
        failure = self._note_exit(code, error)
        if not (code or failure):
            self._write_last_model()
        if self._life.phase not in NEXT:
            self._score_last_models()
            return
        if code and not (is_in_loop or failure):
            failure = f"the script {describe_exit(code)}"
            self._cause = cause_of_exit(code)
        has_failed = code or failure or (is_in_loop and command is None)
        self._note(Event.FAILS if has_failed else Event.EXITS, failure)
        if self._life.phase is not Phase.SERVING:
            return
        self._serve(command)

    def _serve(self, command: protocol.Command | None) -> None:
        """Answer without local steps after the script's last line, beginning with the pending `command`."""
        interpreter.flush_files()
        is_current = self._continue_alone(can_evaluate=not self._has_ranks)
        if command is None:
            self._trainer.end_loop()
            self._checkpoint()
        else:
            self._end_loop(command, is_current=is_current)
        self._answer()
        self._score_last_models()

    def _write_last_model(self) -> None:
        """Several ranks can evaluate only together, and a client's `evaluate` belongs to a round of its app."""
        can_evaluate = self._script.evaluate and not (self._has_ranks or self._script.is_client)
        has_finished = self._life.phase in (Phase.LOOP, Phase.LAST_LINES, Phase.RELEASED)
        if self._rehearsal and can_evaluate and has_finished and not self._rehearsal.last_model.exists():
            last_model = LastModel(self._script, self._trainer.learner.space, self._rehearsal)
            self._last_model = last_model if last_model.write() else None

    def _score_last_models(self) -> None:
        last_model, self._last_model = self._last_model, None
        if last_model:
            last_model.score_all()

    def _at_exit(self) -> None:
        """Save and end, so that the daemon sees the exit code. A stand-in replaces a script that has finished.

        A script whose loop is certainly over first judges its version. Any other may have failed by `sys.exit`.
        """
        is_over = self._main_call.has_returned() or self._state.cursor.is_at_end
        if self._life.phase is Phase.SERVING:  # a signal has ended the answers
            return
        error = interpreter.uncaught_error()
        failure = self._note_exit(None if error is None else 1, error)
        if self._life.phase is Phase.RELEASED and not failure:
            self._write_last_model()
            self._score_last_models()
        if self._life.phase not in NEXT:
            return
        if not self._life.has_begun_last_lines and (error or failure or self._pending is None):
            self._note(Event.FAILS, failure)
            return
        self._lacks_exit_code = True
        if is_over and self._life.phase is Phase.LOOP and self._script.functions and not self._has_ranks:
            self._write_last_model()
            self._note(Event.LEAVES)
            self._serve(self._pending)
            if self._life.answers_daemon:  # the wait has run out
                self._service.close()
            return
        self._report()
        is_current = self._continue_alone(can_evaluate=False)
        request = self._pending.request if isinstance(self._pending, protocol.RunRequest) else None
        self._trainer.end_for_stand_in(request if is_current else None)
        self._service.close()

    def _note_exit(self, code: int | None, error: BaseException | None) -> str:
        """Return why the script has not finished, or "". Report that at once if its last lines have failed."""
        command, is_in_loop = self._pending, not self._life.has_begun_last_lines
        if isinstance(error, UnsafeScriptError) and is_in_loop and isinstance(command, protocol.RunRequest):
            self._reject(command, error)
        if not is_in_loop and (name := self._signals.take()) in interpreter.ENDING:  # a handler may exit with code 0
            failure = f"{name} has interrupted the script's last lines"
        else:
            failure = self._failure or self._interruption(is_exiting=True)
        is_stopped = self._life.phase is Phase.STOPPED or isinstance(command, protocol.Close)
        if code != 0 and not (failure or is_stopped or isinstance(error, OSError)):
            is_new = self._request_encores()  # the script may read a variable of an empty loop
            self._needs_encore |= is_new and not is_in_loop and isinstance(error, Exception)
        if isinstance(error, Exception) and self._has_gone_back:
            self.notice(FAILED_AFTER_RETURN, LONGER_LISTS)
        if error is not None and not failure and not (is_in_loop and self._has_ranks):  # a launcher names the cause
            summary = summary_of(error)
            failure, self._cause = str(summary), summary.cause
        elif is_in_loop and not (code or failure) and self._has_no_steps:
            failure = self._no_step
        if not is_in_loop and failure and not self._failure and self._life.phase is not Phase.STOPPED:
            self._failure = failure[: protocol.MAX_TEXT]
            self._report()
        if self._life.phase not in NEXT:  # the daemon has no further commands
            return failure
        self._state.cursor.encore.end()
        if isinstance(command, protocol.Close):
            self._site = self._site.alone()
            self._close_after_loop(command, is_interrupted=code != 0 or bool(failure))
        elif code and is_in_loop and not self._has_ranks and self._state.note_exhausted():
            self._save()
        elif not code and is_in_loop:
            self._check_early_end()
        return failure

    def _request_encores(self) -> bool:
        """Return whether the next process gets encores that this one has lacked."""
        if self._saved is None or not self._state.steps or self._state.cursor.has_stepped:
            return False
        self._saved.request_encores()
        return self._saved.files.encores.exists() and not self._state.wants_encores

    def _continue_alone(self, *, can_evaluate: bool) -> bool:
        """Let the other ranks end. Return whether the site's model has the steps of the pending command."""
        is_current = self._pending is not None and self._site.update_alone()
        self._site = self._site.alone()
        self._trainer.note_exit(can_evaluate=can_evaluate)
        return is_current
