"""Finds the files in which jobs of one program differ."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from peer.cli.job.secrets import secret_in_file
from peer.jobs.records import CODE, STATE
from peer.jobs.sent_files import hashes_in, unchanged_file
from peer.quoting import listed
from peer.status.jobs import JobRow

SETTINGS = (".toml", ".yaml", ".yml", ".json", ".ini", ".cfg")
DIGITS = 6  # of a hash
MAX_NAMED, MAX_LINE = 3, 40


class SentFiles:
    """The files of one job, as far as this device has them."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.hashes = hashes_in(folder / STATE)
        self._lines: dict[str, list[str]] = {}

    def lines_of(self, name: str) -> list[str]:
        """Return the lines of a settings file that may be shown, without their comments."""
        if name not in self._lines:
            file = unchanged_file(self._folder / CODE / name, self.hashes[name]) if name.endswith(SETTINGS) else None
            content = b"" if file is None or secret_in_file(name, file.content) else file.content
            lines = (line.partition(" #")[0].strip(" \t,") for line in content.decode(errors="replace").splitlines())
            self._lines[name] = [line for line in lines if line and not line.startswith("#")]
        return self._lines[name]


def differing_files(jobs: Sequence[tuple[Path, JobRow]]) -> list[str]:
    """Return for each job in its folder how its files differ from those of the other jobs with its program, or "".

    A job that measures another one's model is compared with that job, whatever its own program is.
    """
    by_name = {row.name: row for _, row in jobs}
    programs = [(by_name.get(row.start_from, row) if row.mode == "measure" else row).program for _, row in jobs]
    by_program: dict[str, dict[str, SentFiles]] = {}
    for program, (folder, row) in zip(programs, jobs, strict=True):
        versions = by_program.setdefault(program, {})
        if row.code not in versions or not versions[row.code].hashes:
            versions[row.code] = SentFiles(folder)
    texts = {program: _described(versions) for program, versions in by_program.items()}
    return [texts[program][row.code] for program, (_, row) in zip(programs, jobs, strict=True)]


def _described(versions: dict[str, SentFiles]) -> dict[str, str]:
    """Describe each version of a program's files, by the hash of its archive."""
    if len(versions) == 1:
        return dict.fromkeys(versions, "")
    known = [files for files in versions.values() if files.hashes]
    parts: dict[SentFiles, list[str]] = {files: [] for files in versions.values()}
    for name in sorted({name for files in known for name in files.hashes}, key=lambda one: (one.endswith(".py"), one)):
        if len({files.hashes.get(name) for files in known}) > 1:
            for files, words in zip(known, _in_words(name, known), strict=True):
                parts[files].append(words)
    return {code: listed(parts[files], MAX_NAMED) or f"files@{code[:DIGITS]}" for code, files in versions.items()}


def _in_words(name: str, versions: Sequence[SentFiles]) -> Iterator[str]:
    """Yield each version's own lines of a file, or its hash if these lines are too many or too long."""
    common = set.intersection(*(set(files.lines_of(name)) for files in versions if name in files.hashes))
    for files in versions:
        if name not in files.hashes:
            yield f"no {name}"
            continue
        own = [line for line in files.lines_of(name) if line not in common]
        is_short = 0 < len(own) <= MAX_NAMED and all(len(line) <= MAX_LINE for line in own)
        yield f"{name} ({'; '.join(own)})" if is_short else f"{name}@{files.hashes[name][:DIGITS]}"
