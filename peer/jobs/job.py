"""The description of a job. Its digest is the job's id, so an approval of that id covers all that it names."""

import hashlib
import re
from functools import cached_property
from pathlib import PurePosixPath
from typing import Annotated

import msgspec

from peer.config.components import SCRIPT_TASK, has_flower_app
from peer.config.swarm_file import SwarmFile, read_canonical
from peer.core.jobs.posts import Mode
from peer.core.messages import Count, Digest, PeerId, decoded_in_threads
from peer.core.rounds.early_stopping import LONE_DEADLINE_S
from peer.errors import ConfigError
from peer.store.dag import Root, chunk_bytes_for, encode_root, root_digest
from peer.train.client.script_runner import is_python
from peer.train.team.task_files import MODULES, check_module_name, check_name, reads_local_data, task_files

DATA = "{data}"  # in a command, each site's own path
NAME = r"^[A-Za-z0-9][A-Za-z0-9._+=-]{0,47}\Z"
MAX_JOB_BYTES = 1024**2  # of the description
MAX_SITES = 256
MAX_WORDS, MAX_WORD = 512, 4096
SCRIPTS = (".py", ".sh")

Words = Annotated[tuple[Annotated[str, msgspec.Meta(max_length=MAX_WORD)], ...], msgspec.Meta(max_length=MAX_WORDS)]
Peer = Annotated[PeerId, msgspec.Meta(pattern=r"^12D3KooW[1-9A-HJ-NP-Za-km-z]{44}\Z")]


class Attachment(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A file that only a job's sites and its submitter get."""

    digest: Digest  # of its root block, which has the submitter's peer id as its name
    sha256: Digest
    size_bytes: Count

    @classmethod
    def of(cls, content: bytes, author: PeerId) -> Attachment:
        return cls(digest_of(content, author), hashlib.sha256(content).digest(), len(content))


@decoded_in_threads
class Job(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True, dict=True):
    """All members can read this. An older release rejects a new field, because that may change what a job does."""

    swarm_id: Digest  # of the sites' swarm
    author: Peer
    name: Annotated[str, msgspec.Meta(pattern=NAME)]
    submitted_ms: Count  # Unix time
    sites: Annotated[tuple[Peer, ...], msgspec.Meta(min_length=1, max_length=MAX_SITES)]
    settings: bytes  # the canonical form of the job's swarm file
    recipe: Annotated[str, msgspec.Meta(max_length=64)] = ""
    code: Attachment  # an archive
    task_files: dict[str, Attachment] = {}  # by name: the first model, and a common test set
    command: Words = ()
    options: Words = ()  # as the submitter has typed them; only for display
    start_from: Annotated[str, msgspec.Meta(max_length=64)] = ""  # only for display
    mode: Mode = ""
    external: Annotated[tuple[Peer, ...], msgspec.Meta(max_length=MAX_SITES)] = ()  # the `sites` that only measure
    pooled: Attachment | None = None  # the values with which the measured model was trained

    @cached_property
    def content(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @cached_property
    def id(self) -> bytes:
        return digest_of(self.content)

    @cached_property
    def swarm(self) -> SwarmFile:
        return msgspec.structs.replace(read_canonical(self.settings), recipe=self.recipe)

    def swarm_at(self, site: PeerId) -> SwarmFile:
        """Return the settings with which a site runs the job. With a `mode`, it is their only member."""
        if not self.mode:
            return self.swarm
        rounds = msgspec.structs.replace(self.swarm.rounds, start_members=1, interval_s=0.0, deadline_s=LONE_DEADLINE_S)
        membership = msgspec.structs.replace(self.swarm.membership, founder=site)
        return msgspec.structs.replace(self.swarm, rounds=rounds, membership=membership)

    @property
    def solo(self) -> tuple[PeerId, ...]:
        """The sites that run the job without any other member."""
        return self.sites if self.mode else self.external

    @property
    def together(self) -> tuple[PeerId, ...]:
        """The sites that train one model."""
        return tuple(site for site in self.sites if site not in self.solo)

    @property
    def min_sites(self) -> int:
        return self.swarm.rounds.start_members

    @property
    def audience(self) -> frozenset[PeerId]:
        return frozenset({self.author, *self.sites})

    @property
    def attachments(self) -> list[Attachment]:
        return [self.code, *self.task_files.values(), *filter(None, [self.pooled])]

    @property
    def is_script(self) -> bool:
        """Whether a command or a Flower app trains, and not our own trainer."""
        return self.swarm.task.name == SCRIPT_TASK

    @property
    def needs_data(self) -> bool:
        return needs_data(self.swarm, self.command)

    @property
    def program(self) -> str:
        """The name of the script, the module or the task, for display and for the script's requirements."""
        task = self.swarm.task
        if not self.command:
            return "flower" if has_flower_app(self.swarm) else str(task.params.get("file", task.name))
        for place, word in enumerate(self.command):
            if word.endswith(SCRIPTS) or (place and self.command[place - 1] == "-m"):
                return word
        return PurePosixPath(self.command[0]).name

    def command_at(self, python: str, data: str) -> list[str]:
        """Return the command with a site's interpreter and the path of its data."""
        words = [word.replace(DATA, data) for word in self.command]
        return [python, *words[1:]] if is_python(self.command[0]) else words


def needs_data(swarm: SwarmFile, command: tuple[str, ...]) -> bool:
    """Return whether a job reads the path of each site's data."""
    return reads_local_data(swarm.task) or any(DATA in word for word in command)


def root_of(outline: Root, name: str) -> Root:
    """Return the root block of a job's file. It has no list of tensors, so that `digest_of` can compute it."""
    return msgspec.structs.replace(outline, name=name, layout=())


def digest_of(content: bytes, name: str = "") -> bytes:
    """Return the digest that a content store gives to a job's file."""
    size = chunk_bytes_for(len(content))
    chunks = tuple(hashlib.sha256(content[at : at + size]).digest() for at in range(0, len(content), size))
    return root_digest(encode_root(Root(name=name, size_bytes=len(content), chunk_bytes=size, chunks=chunks)))


def check_job_name(name: str) -> None:
    """Raise `ConfigError` unless a job can have this name."""
    if not re.match(NAME, name):
        raise ConfigError(
            f"{name!r}: a job's name has up to 48 letters, digits and . _ + = -, and begins with a letter or a digit"
        )


def read_job(content: bytes) -> Job:
    """Decode and check a description. Raises `ConfigError`."""
    if len(content) > MAX_JOB_BYTES:
        raise ConfigError(f"the job's command and settings have more than {MAX_JOB_BYTES:,} bytes")
    try:
        job = msgspec.msgpack.decode(content, type=Job)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"the job's description is invalid: {error}") from None
    if job.content != content:
        raise ConfigError("the job's description has another form than this release writes")
    _check_terms(job)
    _check_files(job)
    return job


def _check_terms(job: Job) -> None:
    swarm = job.swarm
    if len(set(job.sites)) < len(job.sites) or job.min_sites > len(job.together or job.sites):
        raise ConfigError("the job needs more sites than it has")
    if not set(job.external) <= set(job.sites) or not (job.mode or swarm.membership.founder in job.together):
        raise ConfigError("the job's measuring sites do not fit its other ones")
    if job.solo and (has_flower_app(swarm) or not swarm.rounds.versions):
        raise ConfigError("the job has no version that a site could measure")
    if swarm.jobs or swarm.membership.admission != "open" or swarm.membership.founder not in job.sites:
        raise ConfigError("the job's settings name other members than its sites")
    if bool(job.command) != (job.is_script and not has_flower_app(swarm)) or any("\0" in one for one in job.command):
        raise ConfigError("the job's command does not suit its task")


def _check_files(job: Job) -> None:
    files = list(task_files(job.swarm.task))
    for file in files:
        (check_module_name if file.parameter == MODULES else check_name)(file.name)
    wanted = {file.name: file.sha256 for file in files if not file.is_code}
    if wanted != {name: attachment.sha256.hex() for name, attachment in job.task_files.items()}:
        raise ConfigError("the job has other files than its settings name")
