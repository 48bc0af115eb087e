"""The commands that start and stop training: `run`, `stop`, `pause` and `resume`."""

import contextlib
import datetime
import os
import re
import shlex
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from peer.cli.consent import with_consent
from peer.cli.daemon_process import (
    restart_command,
    running_process,
    script_of,
    status_of_process,
    stop_process,
    until_done_option,
    with_script,
)
from peer.cli.passphrases import passphrase_for
from peer.cli.scripts import WithScript, plain_line
from peer.cli.status_view import SwarmView, short_view, swarm_view_of
from peer.cli.terminal import (
    PEER_FILE,
    SAVING,
    command_for,
    folder_argument,
    is_foreground,
    name_of,
    peer_file_in,
    single_keys,
    trust_option,
    until_interrupted,
    with_commands,
)
from peer.cli.tickets import invitation_lines, may_make_tickets, warning_about
from peer.control.calls import CONTINUE, PAUSE, TICKET, Empty, PauseRequest, TicketMade
from peer.control.client import NoDaemonError, NotListeningError
from peer.core.admission.ticket import read_ticket
from peer.errors import (
    MAY_NEED_UPDATE,
    ConfigError,
    LockedError,
    MurmurationError,
    UnavailableError,
    UnknownSettingError,
    first_error,
    need_to_train,
)
from peer.quoting import escape_unprintable
from peer.status.device import Status
from peer.system.imports import long_lived_objects
from peer.train.client.prewarming import PrewarmedTrainer, is_worth_starting

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

    from peer.config.peer_file import LogSettings, PeerFile
    from peer.versions.completion import RunEnd

LOG_FILE = "log"  # in the state folder, while a terminal shows the view
REFRESH_S = 1.0
LAST_DRAW_S = 10.0  # a stalled terminal must not keep the process from ending
ROUTER_S = 5.0  # the first ticket waits this long for the router to forward a port
MAX_WAITING_LINES = 1000  # of a script's output
_STDERR = 2
_UNITS_S = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_MAX_PAUSE_S = 365 * 86_400


@click.command(cls=WithScript)
@folder_argument
@trust_option
@click.option("--log", "shows_log", is_flag=True, help="Print the log instead of the view.")
@until_done_option
@click.option("--new-run", is_flag=True, help="Train again with an unchanged script, from the saved model.")
@click.option("--invites", type=click.IntRange(min=0), default=0, hidden=True)  # for `swarm new --run`
@click.option("--background", is_flag=True, hidden=True)  # for `murmuration.Device`: the log goes to the state folder
def run(folder: Path, **options: Any) -> None:
    """Run the daemon of the device in DIR (default: here) until Ctrl-C. A second Ctrl-C ends it without saving.

    A terminal shows the device's progress and problems, and the log goes to DIR/state/log. Without a terminal, the log
    goes to standard error as JSON lines.

    `murmuration run DIR -- python train.py` trains with a script that calls `murmuration.join`.

    With --until-done, the command ends when the version exists and the online members have it. It waits up to 10
    minutes for sites that have gone offline, and up to 6 hours for the starting members. Three failures without
    progress end it too.
    """
    try:
        _run_device(folder=folder, **options)
    except* UnavailableError as group:  # exit code 1, because a service manager does not restart after code 2
        error = first_error(group)
        if isinstance(error, LockedError) and error.path.name == "daemon.lock":
            where = f" on {error.other_host}" if error.other_host else ""
            running = f"{name_of(folder)} is already running{where} (pid {error.pid})."
            raise MurmurationError(f"{running} Watch it: {command_for('top', folder)}") from None
        raise MurmurationError(str(error)) from None


@contextlib.contextmanager
def _advising_update() -> Iterator[None]:
    """Name an update as a remedy for an unknown setting, choice or component."""
    try:
        yield
    except UnknownSettingError as error:
        raise ConfigError(f"{error}{'' if str(error).endswith('?') else '.'} {MAY_NEED_UPDATE}") from None


def _run_device(
    script: tuple[str, ...],
    folder: Path,
    trust: str,
    shows_log: bool,
    invites: int,
    background: bool,
    until_done: bool,
    new_run: bool,
) -> None:
    """Check settings and files, then run the daemon until it is stopped. Print a ticket for `invites` devices."""
    from peer.config.components import check_script, check_site_privacy, has_flower_app, has_trainer
    from peer.config.reading import read_swarm_file
    from peer.flower.project import trainer_command
    from peer.identity import Identity
    from peer.planning.checks import check_attacker, check_components
    from peer.train.team.task_files import check_local_data, consent_needed

    if new_run and not script:
        raise click.UsageError("--new-run needs a script: `murmuration run DIR --new-run -- python train.py`")
    with _advising_update():
        peer = peer_file_in(folder)
        swarm = read_swarm_file(peer.swarm.file)
        if has_trainer(peer, swarm) and not script:
            need_to_train(swarm.task.name, with_noise=swarm.privacy.is_on)
        check_components(swarm, peer.swarm.file, trains=peer.train.enabled)
    if until_done and swarm.jobs:
        raise click.UsageError("a swarm of jobs has no end; leave out --until-done, and use `murmuration job wait`")
    check_site_privacy(peer, swarm)
    check_attacker(peer.attack, folder / PEER_FILE)
    peer = with_consent(peer, swarm, folder, trust)
    check_local_data(peer, swarm, folder / PEER_FILE)
    check_script(script, peer, swarm, folder)
    again = restart_command(folder, script, until_done)
    if peer.train.enabled and has_flower_app(swarm):
        script = trainer_command(peer.flower, folder / PEER_FILE)
    identity = Identity.load(peer.identity.key, passphrase_for(peer.identity.key))
    if new_run:
        _forget_script(peer)
    needs_trainer = has_trainer(peer, swarm) and not script and not consent_needed(peer, swarm)
    prewarmed = _prewarm_trainer(peer) if needs_trainer else None
    from peer.monitoring.logs import configure_logs

    ends: list[RunEnd] = []

    def serve(show: Callable[[str], None], on_stop: Callable[[], None] = lambda: None) -> None:
        with long_lived_objects():  # after the checks, because trio and libp2p are slow to import
            import trio

            from peer.launch import run_daemon

            workload = None
            if swarm.jobs:
                from peer.jobs.service import JobService

                workload = JobService
        if invites:
            _invite_when_started(peer, folder, invites, show)
        on_done = ends.append if until_done else None
        daemon = partial(run_daemon, peer, swarm, identity, script, prewarmed, on_done, workload)
        trio.run(until_interrupted, daemon, on_stop)

    log_file = peer.log.file or peer.store.folder / LOG_FILE
    if shows_log or background or not _has_view(peer.log):
        file = log_file if background else peer.log.file
        configure_logs(msgspec.structs.replace(peer.log, file=None if shows_log else file))
        serve(click.echo)
    else:
        view = RunView(peer, folder, log_file, may_invite=may_make_tickets(peer, swarm, identity))
        on_output = view.output.append if script or swarm.jobs else None
        configure_logs(msgspec.structs.replace(peer.log, file=log_file), on_output=on_output)
        with view.shown() as end_view:
            serve(view.output.append, end_view)
        if not until_done:
            with contextlib.suppress(OSError):  # the terminal may be closed
                click.echo(f"Stopped. Start again: {again}", err=True)
    if ends:
        _report_end(ends[0], folder, peer)
    elif until_done:
        raise MurmurationError(f"Stopped before the end. Continue: {again}")


def _forget_script(peer: PeerFile) -> None:
    """Let the next script discard its steps and optimizer. Raises `LockedError` if its daemon is running."""
    from peer.script.files import forget_script
    from peer.store.ownership import only_one_daemon

    with only_one_daemon(peer.store.folder / "daemon.lock", "store.folder"):
        forget_script(peer.store.folder / "snapshots")


def _report_end(end: RunEnd, folder: Path, peer: PeerFile) -> None:
    """Print the last line of a successful run, or raise the error that has the exit code of its failure."""
    if end.result != "success":
        raise (ConfigError if end.result == "unfit" else MurmurationError)(end.says)
    click.echo(with_commands(f"{escape_unprintable(end.says)} Next: `murmuration export -o model`", folder, peer))


def _invite_when_started(peer: PeerFile, folder: Path, uses: int, show: Callable[[str], None]) -> None:
    """Start a thread that shows an invitation once this process's daemon knows its addresses."""
    from peer.admission.tickets import InvitationTerms

    def invite() -> None:
        while (status := status_of_process(peer, os.getpid())) is None or _awaits_router(status):
            time.sleep(REFRESH_S / 4)
        try:
            ticket = TICKET.send(peer, InvitationTerms(uses=uses)).ticket
            lines = [*invitation_lines(peer, ticket, ""), *warning_about(read_ticket(ticket)).splitlines()]
        except MurmurationError as error:
            lines = [f"No ticket was made: {error}. Try again: {command_for('invite', folder)}"]
        for line in ("", *lines, ""):
            show(line)

    msgspec.json.Decoder(tuple[Status, TicketMade, InvitationTerms])  # two threads must not prepare a struct at once
    threading.Thread(target=invite, name="invitation", daemon=True).start()


def _awaits_router(status: Status) -> bool:
    reach = status.reach
    is_open = reach is not None and reach.is_mapping and not reach.mapped and not reach.map_error
    return is_open and status.uptime_s < ROUTER_S


def _prewarm_trainer(peer: PeerFile) -> PrewarmedTrainer | None:
    """Return the spare that `join` has left, or a new one. It imports torch while this process imports libp2p."""
    prewarmed = PrewarmedTrainer.inherited()
    if prewarmed is None and is_worth_starting():
        with contextlib.suppress(OSError):  # the daemon tries again, and reports the cause
            prewarmed = PrewarmedTrainer.start(peer.train.threads)
    return prewarmed and click.get_current_context().with_resource(prewarmed)


def _has_view(log: LogSettings) -> bool:
    """Return whether a user watches a terminal that can show the view, and has not set a format for logs there."""
    return is_foreground(_STDERR) and os.environ.get("TERM") != "dumb" and (log.format == "auto" or bool(log.file))


class RunView:
    """Shows this process's daemon on standard error, below the lines in `output`.

    A thread reads the control socket and draws, so a stalled terminal does not stall the daemon.
    """

    def __init__(self, peer: PeerFile, folder: Path, log_file: Path, *, may_invite: bool) -> None:
        self.output: deque[str] = deque(maxlen=MAX_WAITING_LINES)
        self._peer, self._folder, here = peer, folder, Path.cwd()
        self._log_file = log_file.relative_to(here) if log_file.is_relative_to(here) else log_file
        self._may_invite = may_invite
        self._is_saving = False
        self._ended = threading.Event()

    @contextlib.contextmanager
    def shown(self) -> Iterator[Callable[[], None]]:
        """Show the view. Yields a function that ends it early, when the daemon begins to save."""
        from rich.console import Console

        msgspec.json.Decoder(tuple[Status, SwarmView])  # msgspec must not prepare a struct in two threads at once
        thread = threading.Thread(target=self._draw, args=(Console(stderr=True),), name="view", daemon=True)
        with contextlib.ExitStack() as terminal:

            def stop() -> None:
                terminal.close()  # now, because a second Ctrl-C skips all clean-up
                self._is_saving = True
                self._ended.set()

            terminal.enter_context(single_keys(_STDERR))
            thread.start()
            try:
                yield stop
            finally:
                self._ended.set()
                thread.join(LAST_DRAW_S)
        with contextlib.suppress(OSError):
            self._print_output(Console(stderr=True))  # the lines that the script printed while it saved

    def _screen(self, width: int) -> tuple[Text, Text] | None:
        """Return the device's status and the next steps, or None unless this process's daemon answers."""
        if (status := status_of_process(self._peer, os.getpid())) is None:
            return None
        steps = self._steps(may_invite=self._may_invite or status.shared.is_founder)
        return short_view(status, swarm_view_of(self._peer), self._folder, width), steps

    def _steps(self, *, may_invite: bool) -> Text:
        from rich.text import Text

        return Text.assemble(
            ("\n\nIn another terminal:\n  Open the page    ", "dim"),
            command_for("open", self._folder),
            ("\n  Invite a device  ", "dim"),
            command_for("invite", self._folder) if may_invite else "ask the swarm's founder for a ticket",
            ("\n  Read the log     ", "dim"),
            escape_unprintable(f"tail -f {shlex.quote(str(self._log_file))}"),
            "\nCtrl-C saves and stops.",
        )

    def _draw(self, console: Console) -> None:
        from rich.live import Live
        from rich.text import Text

        screen: tuple[Text, Text] | None = None
        starting = Text(f"Starting {name_of(self._folder)}. Ctrl-C stops.")
        with contextlib.suppress(OSError):  # the terminal may be closed
            with Live(starting, console=console, auto_refresh=False, redirect_stdout=False) as live:
                console.show_cursor()  # Ctrl-Z or a kill would leave it hidden
                while not self._ended.wait(REFRESH_S):
                    if not is_foreground(_STDERR):
                        continue
                    self._print_output(console)
                    if (newest := self._screen(console.width)) is not None and newest != screen:
                        screen = newest
                        live.update(Text.assemble(*screen), refresh=True)
                live.update(screen[0] if screen else Text())
                live.transient = screen is None
            if self._is_saving:
                console.print(SAVING, highlight=False)

    def _print_output(self, console: Console) -> None:
        from rich.text import Text

        while self.output:
            console.print(Text(plain_line(self.output.popleft())), soft_wrap=True)


@click.command("stop")
@folder_argument
def stop_(folder: Path) -> None:
    """Stop the daemon of the device in DIR (default: here), as Ctrl-C does. The command waits until it has saved.

    The device stays a member, and `murmuration run` continues. A service starts it again at the next boot.
    """
    peer = peer_file_in(folder)
    if (pid := running_process(peer)) is None:
        click.echo(f"{name_of(folder)} is not running.")
        return
    again = with_script(command_for("run", folder), script_of(pid))
    stop_process(peer, pid)
    click.echo(f"Stopped. Start again: {again}")


@click.command()
@click.argument("how_long", metavar="[TIME]", default="")
@folder_argument
def pause(how_long: str, folder: Path) -> None:
    """Pause training on the device in DIR (default: here) for TIME.

    TIME is a duration such as 2h, 30min or 1d, or a time of day such as 22:00. Without it, the pause lasts until
    `murmuration resume`. The model is saved. The other devices train on, but training scripts first wait for this
    site. The device still relays and keeps the shared keys up to date.
    """
    if how_long and _until(how_long) is None and Path(how_long).is_dir() and folder == Path():
        how_long, folder = "", Path(how_long)  # `murmuration pause DIR`
    until_s, end = _until(how_long), f"`{command_for('resume', folder)}`"
    if until_s is not None:
        from peer.store.pause import clock_time

        end = clock_time(until_s)
    elif how_long:
        raise click.UsageError(f"{how_long!r} is not a time; write 2h, 30min, 1d or 22:00")
    _set_pause(folder, PauseRequest(is_paused=True, until_s=until_s), f"Paused until {end}. Other devices continue.")


@click.command()
@folder_argument
def resume(folder: Path) -> None:
    """Resume training on the device in DIR (default: here) after `murmuration pause`."""
    _set_pause(folder, PauseRequest(is_paused=False), "Training continues.")


@click.command("continue")
@folder_argument
def continue_(folder: Path) -> None:
    """End the wait for missing sites, at the device in DIR (default: here) and at all sites that it can reach.

    Any site can do this, also for a job. The run does not wait for those sites again. If one of them misses over a
    tenth of the run, the version is not ready.
    """
    sites = CONTINUE.send(peer_file_in(folder), Empty()).sites
    click.echo(f"Training continues without {escape_unprintable(sites)}.")


def _set_pause(folder: Path, request: PauseRequest, message: str) -> None:
    """Send the request to the daemon, or save it for the next start. Then print `message`."""
    peer = peer_file_in(folder)
    try:
        waiting_for = PAUSE.send(peer, request).waiting_for
    except NotListeningError:
        raise  # that daemon may have read the file already
    except NoDaemonError:
        from peer.store.pause import Pause, PauseFile

        PauseFile(peer.store.folder).write(Pause(until_s=request.until_s) if request.is_paused else None)
        click.echo(f"{message} (No daemon runs now; this applies when it starts.)")
        return
    if not request.is_paused and waiting_for:
        message = f"The pause is over, but training waits for {waiting_for}."
    click.echo(message)


def _until(text: str) -> float | None:
    """Return the Unix time at the end of a pause, or None if `text` is not a time."""
    now = time.time()
    if (found := re.fullmatch(r"(\d+(?:\.\d+)?) ?([a-z]+)", text)) and found[2] in _UNITS_S:
        length_s = float(found[1]) * _UNITS_S[found[2]]
        return now + length_s if 0 < length_s <= _MAX_PAUSE_S else None
    if re.fullmatch(r"([01]?\d|2[0-3]):[0-5]\d", text):
        hour, minute = map(int, text.split(":"))
        today = datetime.datetime.fromtimestamp(now).astimezone()
        at = today.replace(hour=hour, minute=minute, second=0, microsecond=0)
        return (at if at > today else at + datetime.timedelta(days=1)).timestamp()
    return None
