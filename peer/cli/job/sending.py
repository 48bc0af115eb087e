"""Chooses the files that a job sends. Only code travels, unless the user includes more."""

import fnmatch
import glob
import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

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
from peer.quoting import escape_unprintable, listed
from peer.system.atomic import plain_reason
from peer.train.client.script_runner import place_of_file

PATTERNS = ("*.py", "*.yaml", "*.yml", "*.toml", "requirements*.txt")
INSTALLED = ("__pycache__", "site-packages", "dist-packages", "node_modules")  # folders
OF_ENVIRONMENTS = ("pyvenv.cfg", "conda-meta")  # an entry that marks its folder as one
MAX_ENTRIES = 200_000  # that are looked at


class Private:
    """The places that never travel: devices with their keys, and the data of the site `site`."""

    def __init__(self, site: PeerFile, root: Path) -> None:
        self._root = root.resolve()
        self._places: set[Path] = set()
        self._add(site)
        if (root / PEER_FILE).is_file():
            self._add(read_peer_file(root / PEER_FILE))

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


def code_in(root: Path, site: PeerFile, includes: Sequence[str]) -> Code:
    """Read the files of the folder `root` that a job sends. Raises `ConfigError`."""
    private = Private(site, root)
    found = list(_walk(root, root, private, _is_code))
    usual = set(found) - _ignored_by_git(root, found)
    included = {name for pattern in includes for name in _included(root, pattern, private)}
    named = named_in(root, includes)
    names = {name for name in usual if _target_of(root, name) in usual}
    names |= {name for name in included if name in named or not _leads_to_hidden_file(root / name)}
    if links := sorted((usual | included) - names):
        _warn(f"These links lead to files that do not travel, so they need --include: {listed(links)}")
    try:
        _check_size(root, names)
        code = {name: CodeFile((root / name).read_bytes(), os.access(root / name, os.X_OK)) for name in sorted(names)}
    except OSError as error:
        raise ConfigError(f"{error.filename}: cannot be read: {plain_reason(error)}") from None
    secrets = secrets_in(code, named)
    for name, secret in secrets.items():
        _warn(f"{name} stays here, because it seems to have {secret}. To send it: --include {shlex.quote(name)}")
    return {name: file for name, file in code.items() if name not in secrets}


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


def _warn(text: str) -> None:
    click.echo(escape_unprintable(f"warning {text}"), err=True)


def _is_code(name: str) -> bool:
    base = name.rpartition("/")[2].lower()
    is_listed = name.startswith("requirements/") and base.endswith(".txt")
    return is_listed or any(fnmatch.fnmatchcase(base, pattern) for pattern in PATTERNS)


def _walk(folder: Path, root: Path, private: Private, is_wanted: Callable[[str], bool]) -> Iterator[str]:
    """Yield the visible files below `folder`, except those of environments and private ones."""
    num_entries = 0
    for parent, folders, files in os.walk(folder):
        num_entries += len(folders) + len(files)
        if num_entries > MAX_ENTRIES:
            raise ConfigError(
                f"{folder}: has over {MAX_ENTRIES:,} files; submit from a folder with only the job's code"
            )
        folders[:] = [name for name in folders if _is_own_folder(Path(parent, name), private)]
        for path in (Path(parent, name) for name in files if not name.startswith(".")):
            if is_wanted(name := path.relative_to(root).as_posix()) and path.is_file() and not private.has(path):
                yield name


def _is_own_folder(path: Path, private: Private) -> bool:
    is_environment = path.name in INSTALLED or any(os.path.lexists(path / name) for name in OF_ENVIRONMENTS)
    return not (path.name.startswith(".") or is_environment or private.has(path))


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
        names.update(_walk(path, root, private, bool) if path.is_dir() else [path.relative_to(root).as_posix()])
    if not names:
        raise ConfigError(f"--include {pattern}: has only this site's data or a device's files, which never travel")
    return names


def _ignored_by_git(root: Path, names: Collection[str]) -> set[str]:
    """A folder that is no repository, such as an unpacked ZIP file, can have a `.gitignore` too."""
    git = shutil.which("git")
    if git is None:
        if (root / ".gitignore").exists():
            _warn("git is not installed, so .gitignore has no effect. Check the list of files.")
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
    """Raise `ConfigError` if the script would be missing at the sites. Warn of other files that the command names."""
    script_at = place_of_file(command)
    for place, word in enumerate(command):
        path = word.partition("=")[2] if word.startswith("-") else word
        name = os.path.normpath(path)
        if not path or DATA in word or name in code or any(one.startswith(f"{name}/") for one in code) or name == ".":
            continue
        if place == script_at:
            cause = "is not among the job's files; name it by its path in this folder, or add it with --include"
            raise ConfigError(f"{word}: {cause if os.path.exists(root / path) else 'no such file in this folder'}")  # noqa: PTH110  takes any length
        if os.path.exists(root / path) and (place or not Path(path).is_absolute()):  # noqa: PTH110
            advice = f"For each site's data, write {DATA}. Other files need --include."
            _warn(f"The command names {path}, which does not travel. {advice}")
