"""Chooses the files that a job sends. Only code travels, unless the user includes more.

JSON files stay by default, because they can be data.
"""

import enum
import fnmatch
import glob
import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import click

from peer.cli.formatting import bytes_
from peer.cli.job.secrets import secret_in_file
from peer.cli.terminal import PEER_FILE
from peer.config.peer_file import PeerFile
from peer.config.reading import read_peer_file
from peer.errors import ConfigError
from peer.jobs.code import MAX_CODE_BYTES, MAX_FILES, Code, CodeFile, check_path
from peer.jobs.job import DATA
from peer.jobs.records import JOBS, JOURNAL_FILE
from peer.jobs.requirements import REQUIREMENTS, requirement_files
from peer.quoting import escape_unprintable, listed
from peer.system.atomic import plain_reason
from peer.train.client.script_runner import place_of_file

PATTERNS = ("*.py", "*.yaml", "*.yml", "*.toml", "requirements*.txt")
OF_TOOLS = (
    ".git",
    ".gitattributes",
    ".github",
    ".gitignore",
    ".gitkeep",
    "__pycache__",
)  # no user expects them to travel
INSTALLED = ("site-packages", "dist-packages", "node_modules")  # folders
OF_ENVIRONMENTS = ("pyvenv.cfg", "conda-meta")  # an entry that marks its folder as one
MAX_ENTRIES = 200_000  # that are looked at


class Reason(enum.Enum):
    """Why a file stays, in the words for users."""

    NO_CODE = "no code"
    HIDDEN = "hidden"
    IGNORED = "ignored by git"
    LINK = "links"
    SECRET = "with a secret"  # noqa: S105
    ENVIRONMENT = "environments"
    PRIVATE = "data and devices"


class Selection(NamedTuple):
    """The files of the folder `root` that travel, and the others. A path that ends in "/" is a whole folder."""

    root: Path
    code: Code
    left_out: dict[str, Reason]


class Private:
    """The places that never travel: devices with their keys, and the data of the site `site`."""

    def __init__(self, site: PeerFile, root: Path) -> None:
        self._root = root.resolve()
        self._places: set[Path] = set()
        self._add(site)
        if (root / PEER_FILE).is_file():
            self._add(read_peer_file(root / PEER_FILE))
        self.names = {place.name for place in self._places}  # in a public folder, only links and these can be private

    def _add(self, device: PeerFile) -> None:
        folder = device.swarm.file.parent
        own = (device.identity.key, device.swarm.file, device.swarm.card, device.store.folder)
        keys = folder.glob(f"{glob.escape(device.identity.key.name)}.*")
        patterns = [Path(match) for path in device.data.files for match in glob.glob(str(path), recursive=True)]  # noqa: PTH207  absolute
        paths = (*own, *keys, folder / PEER_FILE, folder / JOBS, folder / JOURNAL_FILE, *device.data.files, *patterns)
        self._places.update(path.resolve() for path in paths)

    def has(self, path: Path) -> bool:
        """Return whether a file or folder, or the target of its link, is private or is in a private folder."""
        real = path.resolve()
        folders = [one for one in (real, *real.parents) if not self._root.is_relative_to(one)]
        is_of_device = any(os.path.lexists(folder / PEER_FILE) for folder in folders)
        return is_of_device or not self._places.isdisjoint((real, *real.parents))


def select(
    root: Path, site: PeerFile, includes: Sequence[str], is_of_app: Callable[[str], bool] = lambda _: False
) -> Selection:
    """Read the files of the folder `root` that a job sends. `is_of_app` knows further ones. Raises `ConfigError`."""
    private = Private(site, root)
    entries = dict(_walk(root, root, private))
    visible = {name for name, reason in entries.items() if reason is None}
    found = {name for name in visible if _is_code(name) or is_of_app(name)}
    usual = found - _ignored_by_git(root, found)
    included = {name for pattern in includes for name in _included(root, pattern, private)}
    named = named_in(root, includes)
    try:
        usual |= _included_requirements(root, usual | included, visible)
        names = {name for name in usual if _target_of(root, name) in usual}
        names |= {name for name in included if name in named or not _leads_to_hidden_file(root / name)}
        _check_size(root, names)
        code = {name: CodeFile((root / name).read_bytes(), os.access(root / name, os.X_OK)) for name in sorted(names)}
    except OSError as error:
        raise ConfigError(f"{error.filename}: cannot be read: {plain_reason(error)}") from None
    secrets = secrets_in(code, named)
    for name, secret in secrets.items():
        warn(f"{name} stays here, because it seems to have {secret}. To send it: --include {shlex.quote(name)}")
    reasons = {
        name: reason or (Reason.IGNORED if name in found else Reason.NO_CODE) for name, reason in entries.items()
    }
    reasons |= dict.fromkeys(usual | included, Reason.LINK)
    sent = names | {f"{folder}/" for name in names for folder in Path(name).parents}
    left_out = {name: reason for name, reason in reasons.items() if name not in sent}
    if links := sorted(name for name, reason in left_out.items() if reason is Reason.LINK):
        warn(f"These links lead to files that do not travel, so they need --include: {listed(links)}")
    code = {name: file for name, file in code.items() if name not in secrets}
    return Selection(root, code, left_out | dict.fromkeys(secrets, Reason.SECRET))


def _included_requirements(root: Path, chosen: set[str], visible: set[str]) -> set[str]:
    """Return the files that `-r` names, if the job has `requirements.txt`."""
    if REQUIREMENTS not in chosen:
        return set()
    files = requirement_files(lambda name: (root / name).read_bytes() if name in visible else b"")
    return (files.keys() & visible) - chosen


def named_in(root: Path, includes: Sequence[str]) -> set[str]:
    """Return the paths that `--include` names one by one, and not by a folder or a pattern."""
    return {Path(os.path.relpath(root / one, root)).as_posix() for one in includes}


def secrets_in(code: Code, named: Collection[str]) -> dict[str, str]:
    """Describe the first secret of each file that has one, and that the user has not `named`."""
    found = {name: secret_in_file(name, file.content) for name, file in code.items() if name not in named}
    return {name: secret for name, secret in found.items() if secret}


def _target_of(root: Path, name: str) -> str:
    return Path(os.path.relpath((root / name).resolve(), root.resolve())).as_posix()


def _leads_to_hidden_file(path: Path) -> bool:
    way = Path(_target_of(path.parent, path.name))
    return path.is_symlink() and any(part.startswith(".") and part != ".." for part in way.parts)


def warn(text: str) -> None:
    """Print a warning that may quote users' text."""
    click.echo(escape_unprintable(f"warning {text}"), err=True)


def _is_code(name: str) -> bool:
    base = name.rpartition("/")[2].lower()
    is_listed = name.startswith("requirements/") and base.endswith(".txt")
    return is_listed or any(fnmatch.fnmatchcase(base, pattern) for pattern in PATTERNS)


def _walk(folder: Path, root: Path, private: Private) -> Iterator[tuple[str, Reason | None]]:
    """Yield each file below `folder`, with any reason against it. A folder with such a reason is not entered."""
    num_entries = 0
    for parent, folders, files in os.walk(folder):
        num_entries += len(folders) + len(files)
        if num_entries > MAX_ENTRIES:
            raise ConfigError(
                f"{folder}: has over {MAX_ENTRIES:,} files; submit from a folder with only the job's code"
            )
        reasons = {name: _reason_against(Path(parent, name), private) for name in folders if name not in OF_TOOLS}
        folders[:] = [name for name, reason in reasons.items() if reason is None]
        place, is_public = f"{Path(parent).relative_to(root)}/".removeprefix("./"), not private.has(Path(parent))
        yield from ((f"{place}{name}/", reason) for name, reason in reasons.items() if reason)
        for name in (name for name in files if name not in OF_TOOLS):
            path = Path(parent, name)
            is_plain = is_public and name[0] != "." and name not in private.names and not path.is_symlink()
            yield place + name, None if is_plain and path.is_file() else _reason_against(path, private)


def _reason_against(path: Path, private: Private) -> Reason | None:
    if private.has(path):
        return Reason.PRIVATE
    is_folder = path.is_dir()
    if is_folder and (path.name in INSTALLED or any(os.path.lexists(path / name) for name in OF_ENVIRONMENTS)):
        return Reason.ENVIRONMENT
    if path.name.startswith("."):
        return Reason.HIDDEN
    if is_folder:
        return Reason.LINK if path.is_symlink() else None
    return None if path.is_file() else Reason.NO_CODE


def _included(root: Path, pattern: str, private: Private) -> set[str]:
    """A named file travels even if it is hidden or ignored. A named folder brings its visible files."""
    found = [pattern] if os.path.lexists(root / pattern) else glob.glob(pattern, root_dir=root, recursive=True)  # noqa: PTH207  it may be absolute
    matches = [root / name for name in found]
    if not matches:
        raise ConfigError(f"--include {pattern}: no such file in {root}")
    names: set[str] = set()
    for path in (Path(os.path.normpath(match)) for match in matches):
        if not path.is_relative_to(root):
            raise ConfigError(f"--include {pattern}: lies outside {root}; copy it into that folder")
        if private.has(path):
            continue
        entries = _walk(path, root, private) if path.is_dir() else [(path.relative_to(root).as_posix(), None)]
        names.update(name for name, reason in entries if reason is None)
    if not names:
        raise ConfigError(f"--include {pattern}: has only this site's data or a device's files, which never travel")
    return names


def _ignored_by_git(root: Path, names: Collection[str]) -> set[str]:
    """A folder that is no repository, such as an unpacked ZIP file, can have a `.gitignore` too."""
    git = shutil.which("git")
    if git is None:
        if (root / ".gitignore").exists():
            warn("git is not installed, so .gitignore has no effect. Check the list of files.")
        return set()
    check = ["check-ignore", "--stdin", "-z"]
    given = b"\0".join(map(os.fsencode, names))
    found = subprocess.run([git, *check], cwd=root, input=given, capture_output=True, check=False)  # noqa: S603
    if found.returncode > 1:
        with tempfile.TemporaryDirectory(prefix="murmuration-") as empty:
            subprocess.run([git, "init", "--quiet", "--bare", empty], capture_output=True, check=False)  # noqa: S603
            apart = [git, f"--git-dir={empty}", f"--work-tree={root}", *check]
            found = subprocess.run(apart, cwd=root, input=given, capture_output=True, check=False)  # noqa: S603
    return set(map(os.fsdecode, found.stdout.split(b"\0")))


def _check_size(root: Path, names: Collection[str]) -> None:
    sizes = {name: (root / name).stat().st_size for name in names}
    if len(sizes) > MAX_FILES or sum(sizes.values()) > MAX_CODE_BYTES:
        largest = [f"{name} ({bytes_(sizes[name])})" for name in sorted(sizes, key=sizes.__getitem__, reverse=True)]
        raise ConfigError(
            f"the job has {len(sizes):,} files with {bytes_(sum(sizes.values()))}, but the limit is "
            f"{MAX_FILES:,} files with {bytes_(MAX_CODE_BYTES)}; the largest are {', '.join(largest[:3])}"
        )
    for name in names:
        check_path(name)


def check_command(command: Sequence[str], code: Code, root: Path) -> None:
    """Raise `ConfigError` if the script would be missing at the sites."""
    place = place_of_file(command)
    if place is None or DATA in (script := command[place]) or os.path.normpath(script) in code:
        return
    cause = "is not among the job's files; name it by its path in this folder, or add it with --include"
    raise ConfigError(f"{script}: {cause if os.path.exists(root / script) else 'no such file in this folder'}")  # noqa: PTH110  takes any length
