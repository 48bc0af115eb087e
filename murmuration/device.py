"""`murmuration.Device`: create, run and use a device from Python."""

import atexit
import contextlib
import os
import shlex
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack

from murmuration.calls import SetupCall
from murmuration.commands import ENCODING, error_of, options_for, run_command
from murmuration.frames import TYPED_TASKS, Data, as_file, frame_of, is_path, predictions_of, saved_in, with_targets
from murmuration.jobs import Jobs
from murmuration.options import CreateOptions, ExportOptions, Folder, InviteOptions, JoinOptions
from murmuration.progress import progress_bar, progress_of
from peer.cli.daemon_process import POLL_S, PROGRAM, running_process, script_of, status_of_process, stop_process
from peer.cli.job_folders import no_model_error, record_of_resting_job, resting_status
from peer.cli.model.commands import evaluated
from peer.cli.model.export import export as export_command
from peer.cli.model.source import ModelSource, device_in, running_user_code, show_origin
from peer.cli.status_view import history_of, status_of
from peer.cli.swarm import commands as swarm_commands
from peer.cli.swarm.join import join
from peer.cli.swarm.new import new
from peer.cli.terminal import PEER_FILE, command_for, message_for, peer_file_in
from peer.cli.tickets import ticket_in
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.config.template import change_setting
from peer.config.toml_text import toml_value
from peer.control.calls import PEERS
from peer.control.client import NoAnswerError, NoDaemonError
from peer.errors import ConfigError, MurmurationError, TrainerError
from peer.evaluation.metrics import EvaluationResult
from peer.status.device import Status, resting_version
from peer.status.history import Point
from peer.status.members import PeerRow
from peer.status.versions import VersionRow
from peer.status.waiting import Wait

if TYPE_CHECKING:
    from numpy.typing import ArrayLike
    from pandas import DataFrame
    from torch import nn

    from peer.inference.model import StoredModel

LOOK_S = 0.5
MAX_FAILURES = 3  # of the trainer in a row, before `wait` gives up
MAX_TOKENS = 50  # as in `murmuration predict`


class Device:
    """The device in `folder`. Its methods do what the commands do.

        north = Device.create("north", data=frame, target="disease")
        with north.running():
            ticket = north.invite(uses=2)
            north.wait(members=3)
        north.predict(frame)

    All methods raise `MurmurationError` with the command's message. Wrong options or data raise `ConfigError`.
    """

    def __init__(self, folder: Folder) -> None:
        self.folder = Path(folder).expanduser().absolute()
        self._daemon: subprocess.Popen[bytes] | None = None  # if this object has started it
        peer_file_in(self.folder)

    def __repr__(self) -> str:
        return f"Device({str(self.folder)!r})"

    @classmethod
    def create(
        cls, folder: Folder, data: Data | None = None, *, test: Data | None = None, **options: Unpack[CreateOptions]
    ) -> Self:
        """Create a swarm with this device as its founder, as `murmuration swarm new -y` does.

        `data` and `test` are paths or data frames. A data frame is saved in `folder`, without its index. `options` are
        those of the command, such as `start_members=3` or `listen=[...]`. Other keywords are parameters of the task,
        such as `target="disease"`.

        The same call again returns the same device. Another call for that folder raises `ConfigError`.
        """
        path = Path(folder).expanduser().absolute()
        task = _task_in(options)
        with as_file(test, "test", task) as test_file, saved_in(path, data, task) as data_file:
            keywords = {"data": data_file, "test": test_file, **options}
            words = options_for(new, keywords, reserved=("--run", "--until-done", "--template"))
            call = SetupCall(path, words)
            if not call.has_device:
                run_command("swarm", "new", str(path), "-y", *words)
                call.save()
            elif not call.is_repeated:
                raise ConfigError(
                    f"{path}: exists already, and this call has not made it with these data and options; open it with"
                    f" Device({os.fspath(folder)!r}), or name another folder for a new swarm"
                )
        return cls(path)

    @classmethod
    def join(cls, ticket: str, folder: Folder, data: Data | None = None, **options: Unpack[JoinOptions]) -> Self:
        """Join a swarm, as `murmuration join -y --no-run` does.

        `data` is as in `create`. `options` are those of the command, such as `column={"weight": "kg * 2.2"}`.
        """
        path = Path(folder).expanduser().absolute()
        with saved_in(path, data) as data_file:
            words = options_for(join, {"data": data_file, **options}, reserved=("--no-run", "--until-done"))
            call = SetupCall(path, [ticket_in(ticket).swarm.hex(), *words])
            if not (call.is_repeated and running_process(peer_file_in(path))):  # a running daemon uses the key
                run_command("join", "-", str(path), "-y", "--no-run", *words, given=ticket)  # hidden from other users
                call.save()
        device = cls(path)
        if data_file and not is_path(data) and (task := _task_of(path)) not in TYPED_TASKS:  # known only now
            with saved_in(path, data, task) as suited:
                if suited != data_file and device._peer.data.path is not None:
                    change_setting(path / PEER_FILE, "data", "path", str(suited))
                    Path(data_file).unlink()
        return device

    # The daemon ----------------------------------------------------------------------------------------------------

    def start(self, script: str | Sequence[str] = ()) -> None:
        """Start the daemon, and return when it answers. A swarm with a script needs one, such as "python train.py".

        The daemon runs until `stop`, or until this Python process exits. Its log is in the folder `state`.
        Nothing happens if it runs already.
        """
        words = shlex.split(script) if isinstance(script, str) else list(map(str, script))
        command = [*PROGRAM, "run", str(self.folder), "--background", *(["--", *words] if words else [])]
        peer = self._peer
        if (pid := running_process(peer)) is not None:
            if words and words != script_of(pid):
                raise ConfigError(f"{self.folder} is already running without this script; call stop() first")
            return
        with tempfile.TemporaryFile() as output:
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            # In its own session, so that an interrupted cell does not stop it.
            daemon = subprocess.Popen(command, env=os.environ | ENCODING, start_new_session=True, **streams)  # noqa: S603  # our program
            try:
                while daemon.poll() is None and status_of_process(peer, daemon.pid) is None:
                    time.sleep(POLL_S)
            except BaseException:
                daemon.terminate()
                daemon.wait()
                raise
            if daemon.returncode is not None:
                output.seek(0)
                raise error_of(daemon.returncode, output.read().decode(errors="replace"))
        self._daemon = daemon
        atexit.register(self._end_own_daemon)

    def stop(self) -> None:
        """Stop the daemon, and return when it has saved. Nothing happens if none runs."""
        with self._messages() as peer:
            if peer.jobs.site is not None:  # its process is that of the site
                raise ConfigError(f"{self.folder} is a job; end it with jobs.cancel({self.folder.name!r}) of its site")
            self._end_own_daemon()
            if (pid := running_process(peer)) is not None:
                stop_process(peer, pid)

    @contextlib.contextmanager
    def running(self, script: str | Sequence[str] = ()) -> Iterator[Self]:
        """Run the daemon during a `with` block. `script` is as in `start`. A daemon that ran before keeps running."""
        before = self._daemon
        self.start(script)
        try:
            yield self
        finally:
            if self._daemon is not before:
                self._end_own_daemon()

    def _end_own_daemon(self) -> None:
        atexit.unregister(self._end_own_daemon)
        if self._daemon is not None:
            if self._daemon.poll() is None:
                stop_process(self._peer, self._daemon.pid)
            self._daemon.wait()
            self._daemon = None

    # The swarm -----------------------------------------------------------------------------------------------------

    def invite(self, uses: int = 1, **options: Unpack[InviteOptions]) -> str:
        """Return a ticket for `uses` devices, which is secret. `options` are those of `murmuration invite`."""
        words = options_for(swarm_commands.ticket, {"uses": uses, **options}, reserved=("--qr",))
        return run_command("invite", str(self.folder), *words, is_shown=False).split()[-1]

    def wait(self, members: int = 1, *, version: int = 1, timeout: float | None = None) -> VersionRow:
        """Show a progress bar until a version is ready, and return it.

        The version has at least `members` members, and at least the number `version`. Raises `TimeoutError` after
        `timeout` seconds, and `MurmurationError` if this device stops or cannot train. Without a majority online,
        the version is a provisional one, with the number 0.
        """
        began = time.monotonic()
        text = "The daemon does not answer."
        with self._messages() as peer, progress_bar() as show:
            while True:
                if (status := _status_unless_busy(peer)) is not None:
                    current = self._ready_version(status)
                    upcoming = status.version.next_number if status.version else 0
                    if current is not None and current.members >= members and (current.number or upcoming) >= version:
                        show(1.0, f"{current.outcome}. {current.figure}".strip())
                        return current
                    share, text = progress_of(status, members, version)
                    show(share, text)
                if timeout is not None and time.monotonic() - began >= timeout:
                    raise TimeoutError(f"no such version after {timeout:g} s. {text}")
                time.sleep(LOOK_S)

    def _ready_version(self, status: Status) -> VersionRow | None:
        """Return the version at which the swarm rests, if it does. Raises an error if waiting is useless."""
        if status.jobs is not None:
            raise no_model_error(self.folder)
        if status.version is None:
            turn_on = "murmuration swarm set rounds.versions true"
            raise ConfigError(f"this swarm makes no versions; a founder turns them on: `{turn_on}`")
        if status.wait_reason in (Wait.CORRECTION, Wait.CONSENT):
            raise ConfigError(f"this device waits for {status.waiting_for}")
        if status.trainer.failures >= MAX_FAILURES:
            raise TrainerError(f"{status.trainer.last_error}; see `{command_for('doctor', self.folder)}`")
        return resting_version(status)

    def finish(self, *, without_offline: bool = False) -> None:
        """End the training now, as a founder's `murmuration swarm finish` does. `wait` then returns the version."""
        run_command("swarm", "finish", str(self.folder), *(["--without-offline"] if without_offline else []))

    def rollback(self, version: int) -> None:
        """Take all members back to a version, as a founder's `murmuration swarm rollback` does."""
        run_command("swarm", "rollback", str(version), str(self.folder))

    def set(self, key: str, value: Any) -> None:
        """Change a setting of the running swarm, as a founder's `murmuration swarm set` does."""
        run_command("swarm", "set", key, toml_value(value), str(self.folder))

    def status(self) -> Status:
        """Return the status of the running daemon, or of a job. It has the fields of `murmuration status --json`."""
        with self._messages() as peer:
            record = record_of_resting_job(self.folder, peer)
            return status_of(peer) if record is None else resting_status(record, peer)

    def peers(self) -> "DataFrame":
        """Return the members that the running daemon knows, with the fields of `murmuration peers --json`."""
        with self._messages() as peer:
            return frame_of(PEERS.send(peer).peers, PeerRow)

    # Jobs ----------------------------------------------------------------------------------------------------------

    @property
    def jobs(self) -> Jobs:
        """The commands of `murmuration job`, for a site of a swarm from `create(jobs=True)`."""
        return Jobs(self.folder)

    def job(self, name: str) -> Self:
        """Return the folder of a job as a device, for its status and its results."""
        from peer.cli.job.site import Site

        site = Site(self.folder)
        record = site.named(name)
        if not (site.folder_of(record) / PEER_FILE).exists():
            raise ConfigError(f"job {name} has no folder on this device; its state is {record.row.state}")
        return type(self)(site.folder_of(record))

    # Results, which need no daemon ---------------------------------------------------------------------------------

    def history(self) -> "DataFrame":
        """Return the learning curve. `accuracy` is this device's metric, and `mean` is that of all members."""
        with self._messages() as peer:
            return frame_of(history_of(peer), Point, without=("day",))

    def versions(self) -> "DataFrame":
        """Return the versions, oldest first."""
        from peer.versions.ledger import version_rows

        with self._messages() as peer:
            return frame_of(version_rows(peer), VersionRow, without=("sites",))

    def model(self, version: int | None = None) -> "nn.Module":
        """Return the model of a version, in evaluation mode on the CPU.

        The default is the current version, or the newest model if there is none.
        The model of a table takes encoded rows, so use `predict` for data frames.
        """
        with self._model_source(version) as source:
            stored = source.load_fitted()
        _note_origin(stored, self.folder)
        return stored.model.cpu()

    def predict(self, data: Data, version: int | None = None) -> "DataFrame":
        """Return the columns of `murmuration predict` for each row of `data`, with its index.

        The result's `attrs["version"]` has the number of the version that was used.
        """
        with (
            as_file(data, "data", _task_of(self.folder), keeps_rows=True) as path,
            self._model_source(version) as source,
        ):
            from peer.inference.predictions import answers_to

            stored = source.load_fitted().moved_to(source.peer.train.device)
            batches = answers_to(stored, str(path), source.batch_size, max_tokens=MAX_TOKENS, each_class=True)
            answers = predictions_of(batches, stored.task.classes, data)
        _note_origin(stored, self.folder)
        answers.attrs["version"] = stored.version and stored.version.number
        return answers

    def evaluate(
        self, data: Data | None = None, version: "int | ArrayLike | None" = None, *, y: "ArrayLike | None" = None
    ) -> "DataFrame":
        """Measure the model on `data`. The default is one row each for the common test set and the held-out data.

        The targets may be separate, as in `evaluate(X, y)` or `evaluate(X, y=y, version=2)`.
        """
        number = int(version) if isinstance(version, Integral) else None
        if number is None and version is not None:
            if y is not None:
                raise TypeError(f"version is a number, not {type(version).__name__}")
            y = version
        if y is not None:
            data = with_targets(data, y, self._target_column(y))
        with as_file(data, "data", _task_of(self.folder)) as path, self._model_source(number) as source:
            stored, results = evaluated(source, path, self.folder)
        _note_origin(stored, self.folder)
        return frame_of(results, EvaluationResult, without=("classes", "sums", "ranked", "histograms"))

    def export(self, output: Folder, version: int | None = None, **options: Unpack[ExportOptions]) -> None:
        """Write the model for other programs. `options` are those of `murmuration export`, such as `as_="onnx"`."""
        keywords = {"output": os.fspath(output), "version": version, **options}
        run_command("export", str(self.folder), *options_for(export_command, keywords))

    def report(self, output: Folder, version: int | None = None) -> None:
        """Write the HTML report of a version, or of a site's jobs, as `murmuration report` does."""
        from peer.cli.job.report import is_comparison, write_jobs_report
        from peer.cli.swarm.versions import write_version_report

        with self._messages():
            if is_comparison([self.folder]):
                write_jobs_report([self.folder], version, Path(output))
            else:
                write_version_report(self.folder, version, Path(output))

    def _target_column(self, y: object) -> str:
        """Return the name that the predicted column has in this device's tables."""
        peer = self._peer
        task = read_swarm_file(peer.swarm.file).task
        if task.name in TYPED_TASKS:
            return peer.data.column_map.own(task.params.get("target") or task.params.get("label", "label")).name
        if not isinstance(name := getattr(y, "name", None), str):
            raise ConfigError("only the task's code knows its target; give y as a Series with that column's name")
        return name

    @property
    def _peer(self) -> PeerFile:
        return peer_file_in(self.folder)

    @contextlib.contextmanager
    def _messages(self) -> Iterator[PeerFile]:
        """Yield the device's settings. Errors in the block name its folder, as they do on the command line."""
        peer = self._peer
        try:
            yield peer
        except MurmurationError as error:
            error.args = (message_for(error, self.folder, peer),)
            raise

    @contextlib.contextmanager
    def _model_source(self, version: int | None) -> Iterator[ModelSource]:
        with self._messages():
            source = device_in(self.folder, version=version)
            with running_user_code():
                yield source


def _task_of(folder: Folder) -> str:
    """Return the name of the task of the device in `folder`."""
    return read_swarm_file(peer_file_in(Path(folder)).swarm.file).task.name


def _task_in(options: Mapping[str, Any]) -> str:
    """Return the task that `swarm new` chooses for a data frame with these options."""
    if options.get("jobs"):
        return "jobs"  # so a frame becomes CSV, which every job can read
    old = options.get("from_")
    if options.get("task") or not old:
        return str(options.get("task") or "table")
    return _task_of(old[0] if isinstance(old, list | tuple) else old)


def _note_origin(stored: StoredModel, folder: Path) -> None:
    """Name the model on standard error, unless it is a version without notes. Other sites may have another model."""
    if stored.version is None or stored.notes:
        show_origin(stored, folder)


def _status_unless_busy(peer: PeerFile) -> Status | None:
    """Return the status, or None if the daemon is too busy to answer in time. Raises `NoDaemonError`."""
    try:
        return status_of(peer)
    except NoDaemonError:
        raise
    except NoAnswerError:
        return None
