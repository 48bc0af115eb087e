"""Configures the logs of a device.

A log event is a `snake_case` name with fields (structlog), and a sentence from `log_events.py`. It is written as text
on a terminal, and otherwise as one JSON object a line. Warnings and errors of libraries take the same path. A field may
contain text from a remote peer, so control characters are escaped on a terminal.
"""

import contextlib
import io
import logging
import math
import sys
import time
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import Any, TextIO, cast

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

from peer.config.peer_file import LogSettings
from peer.errors import UnavailableError
from peer.monitoring.log_events import SENTENCES
from peer.quoting import escape_unprintable
from peer.system.atomic import plain_reason

MAX_FIELD_CHARACTERS = 2000
MAX_FILE_BYTES = 10_000_000
OLD_FILES = 2
FIRST_ROUNDS = 10  # these are all logged, because the user may be watching
ROUNDS = ("round", "round_without_exchange")
MEMBERS = ("round_members",)

_job_log: ContextVar[TextIO | None] = ContextVar("log of the job", default=None)

log = structlog.get_logger()


def configure_logs(
    settings: LogSettings, stream: TextIO | None = None, *, on_output: Callable[[str], None] | None = None
) -> None:
    """Send all logs of this process to `stream`. The default is the file in the settings, or standard error.

    `on_output` also gets each logged line that the trainer printed. Raises `ConfigError` if the file cannot be written.
    """
    if stream is None:
        stream = sys.stderr if settings.file is None else _rotating(settings.file)
    is_console = settings.format == "console" or (settings.format == "auto" and stream.isatty())
    samplers = [RoundLogSampler(settings.rounds_every_s, events=events) for events in (ROUNDS, MEMBERS)]
    shared: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        *(samplers if settings.level != "debug" else []),
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        _with_sentence,
        _short_fields,
        _write_copy,
        *([partial(_copy_output, on_output)] if on_output is not None else []),
    ]
    rendering = _console(stream) if is_console else _json()
    forgiving = _ForgivingStream(stream)
    structlog.configure(
        processors=[*shared, *rendering],
        wrapper_class=structlog.make_filtering_bound_logger(settings.level),
        logger_factory=structlog.WriteLoggerFactory(file=forgiving),  # type: ignore[arg-type]  # write, flush suffice
        cache_logger_on_first_use=False,  # a test, or a second daemon in one process, configures again
    )
    _route_standard_logging(forgiving, shared, rendering)


@contextlib.contextmanager
def logging_as_job(name: str, path: Path) -> Iterator[None]:
    """Give the events of this task and its children a job's name, and copy them to the file `path`.

    Raises `ConfigError`.
    """
    with _rotating(path) as stream, structlog.contextvars.bound_contextvars(job=name):
        token = _job_log.set(stream)
        try:
            yield
        finally:
            _job_log.reset(token)


def _write_copy(logger: WrappedLogger, method: str, event: EventDict) -> EventDict:
    if (stream := _job_log.get()) is not None and not stream.closed:
        line: Any = dict(event)
        for processor in _json():
            line = processor(logger, method, line)
        stream.write(line)
    return event


class RoundLogSampler:
    """Drops the `events` of most rounds. At one round a second, they would take 9 GB a year."""

    def __init__(
        self, every_s: float, clock: Callable[[], float] = time.monotonic, events: tuple[str, ...] = ROUNDS
    ) -> None:
        self._every_s, self._clock = every_s, clock
        self._events = events
        self._num_written = 0
        self._written_at = -math.inf

    def __call__(self, _logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        if event.get("event") in self._events:
            now = self._clock()
            if self._num_written >= FIRST_ROUNDS and now - self._written_at < self._every_s:
                raise structlog.DropEvent
            self._num_written += 1
            self._written_at = now
        return event


class RotatingFile(io.TextIOBase):
    """A text stream into a rotating log file. Raises `OSError` if the file cannot be opened."""

    def __init__(self, path: Path) -> None:
        self._handler = RotatingFileHandler(path, maxBytes=MAX_FILE_BYTES, backupCount=OLD_FILES, encoding="utf-8")
        self._handler.handleError = lambda record: None  # type: ignore[method-assign]  # noqa: ARG005  a full disk

    def write(self, text: str) -> int:
        if text := text.rstrip("\n"):
            self._handler.handle(logging.makeLogRecord({"msg": text}))
        return len(text)

    def close(self) -> None:
        if hasattr(self, "_handler"):  # Python also closes a stream whose `__init__` has failed
            self._handler.close()
        super().close()


def _rotating(path: Path) -> TextIO:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        return cast(TextIO, RotatingFile(path))
    except OSError as error:
        raise UnavailableError(f"log.file: cannot write {path}: {plain_reason(error)}") from error


def _console(stream: TextIO) -> list[Processor]:
    renderer = structlog.dev.ConsoleRenderer(
        colors=stream.isatty(),
        exception_formatter=structlog.dev.plain_traceback,
    )
    return [_sentence_before_fields, _visible_control_characters, renderer]


def _json() -> list[Processor]:
    return [structlog.processors.format_exc_info, _finite_fields, structlog.processors.JSONRenderer()]


def _finite_fields(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Write NaN and infinity as null, because JSON has no such numbers."""
    return {key: _finite(value) for key, value in event.items()}


def _finite(value: object) -> object:
    if isinstance(value, dict):
        return {key: _finite(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(part) for part in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def _route_standard_logging(stream: _ForgivingStream, shared: list[Processor], rendering: list[Processor]) -> None:
    remove_meta = structlog.stdlib.ProcessorFormatter.remove_processors_meta
    handler = logging.StreamHandler(stream)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.stdlib.add_logger_name, *shared], processors=[remove_meta, *rendering]
        )
    )
    root = logging.getLogger()
    root.handlers = [handler]
    root.setLevel(logging.WARNING)
    logging.captureWarnings(True)


def _with_sentence(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Put the event's sentence first, where a reader looks. A notice brings its sentence."""
    says = event.get("says") or SENTENCES.get(str(event.get("event")))
    return {"says": says, **event} if says else event


def _sentence_before_fields(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    if "says" in event:
        event["event"] = f"{event['event']}: {event.pop('says')} {event.pop('do', '')}".rstrip()
    return event


def _short_fields(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Truncate long fields, such as a trainer's traceback or text from a remote peer."""
    for key, value in event.items():
        if isinstance(value, str) and len(value) > MAX_FIELD_CHARACTERS:
            event[key] = value[:MAX_FIELD_CHARACTERS] + f"... ({len(value)} characters)"
    return event


def _copy_output(on_output: Callable[[str], None], _logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    if event.get("event") == "trainer_output":
        on_output(event["line"])
    return event


def _visible_control_characters(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    for key, value in event.items():
        event[key] = escape_unprintable(value) if isinstance(value, str) else value
    return event


class _ForgivingStream:
    """Ignores write errors, because a daemon may outlive its terminal or pipe."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> Any:
        try:
            return self._stream.write(text)
        except OSError, ValueError:  # broken pipe; closed file
            return len(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError, ValueError):
            self._stream.flush()
