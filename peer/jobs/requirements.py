"""Reads the packages that a job needs from its files."""

import posixpath
import re
from collections.abc import Callable, Iterator

from packaging.requirements import InvalidRequirement, Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

from peer.jobs.code import Code
from peer.jobs.job import Job
from peer.train.team.task_files import dependencies_of
from topology.text import NotTextError, encoding_of

REQUIREMENTS = "requirements.txt"
_TOOL = re.compile(
    r"(pytest|flake8|sphinx|mkdocs|types)(-.*)?|pre-commit|black|isort|ruff|mypy|pyright|pylint|coverage|tox|nox"
    r"|twine|jupyter|jupyterlab|notebook|ipykernel|nbstripout"
)
_INCLUSION = re.compile(r"""(?:-r|--requirement[=\s])\s*["']?(?P<path>.+?)["']?""")


def requirements_of(job: Job, code: Code) -> Iterator[Requirement]:
    """Yield the packages in the script's metadata (PEP 723), or else in `requirements.txt` and its `-r` files."""
    script = code.get(posixpath.normpath(job.program))
    try:
        lines = dependencies_of(script.content) if script else ()
    except ValueError:
        lines = ()
    if not lines:
        files = requirement_files(lambda name: code[name].content if name in code else b"")
        lines = tuple(line for listing in files.values() for line in listing)
    for line in dict.fromkeys(lines):
        try:
            requirement = Requirement(re.sub(r"(^|\s)--.*", "", line).strip())
        except InvalidRequirement:  # an option of pip, a path or an empty line
            continue
        # A label such as +cu128 names the build for the submitter's hardware.
        requirement.specifier = SpecifierSet(
            re.sub(r"(?<![=!<>~])(==[^=,+]+)\+[^,]*", r"\1", str(requirement.specifier))
        )
        yield requirement


def tools_in(job: Job, code: Code) -> list[str]:
    """Return the required packages that are common tools of developers."""
    return [one.name for one in requirements_of(job, code) if _TOOL.fullmatch(canonicalize_name(one.name))]


def requirement_files(read: Callable[[str], bytes]) -> dict[str, list[str]]:
    """Return the lines of `requirements.txt` and of each file that it includes. `read` gives b"" for a missing one."""
    files: dict[str, list[str]] = {}
    unread = [REQUIREMENTS]
    while unread:
        if (name := unread.pop()) not in files:
            files[name] = _lines_in(read(name))
            paths = [found["path"] for found in map(_INCLUSION.fullmatch, files[name]) if found]
            unread += [posixpath.normpath(posixpath.join(posixpath.dirname(name), path)) for path in paths]
    return files


def _lines_in(content: bytes) -> list[str]:
    try:
        text = content.decode(encoding_of(content), "replace")  # a comment may be in any code page
    except NotTextError:
        return []
    return [re.sub(r"(^|\s)#.*", "", line).strip() for line in re.sub(r"\\\r?\n", " ", text).splitlines()]
