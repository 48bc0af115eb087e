"""Writes the folder of a job, and trims it after the job's end. Functions raise `StoreError` if the disk fails.

peer.toml    the site's settings that concern training; the key stays in the site's folder
swarm.toml   the job's settings, with the files of its task beside it
code/        the files of a script or a Flower app, which runs there
state/       as on any device
"""

import contextlib
import os
from pathlib import Path

import msgspec
from msgspec.structs import replace

from peer.config.components import has_flower_app
from peer.config.net_settings import DiscoverySettings, NetSettings, NetTimeouts
from peer.config.peer_file import FlowerSettings, JobSettings, PeerFile, StoreSettings, store_for
from peer.config.template import peer_toml, swarm_toml
from peer.core.messages import PeerId
from peer.core.pooling.results import PoolResult
from peer.errors import ConfigError
from peer.jobs.attachments import read_attachment, read_code
from peer.jobs.code import write_code
from peer.jobs.job import DATA, Job
from peer.jobs.records import CODE, LOG, STATE
from peer.jobs.results import RESULT_FILE, saved_versions
from peer.jobs.sent_files import HASHES_FILE, save_hashes
from peer.learning.trainer_setup import MEAN_FILE
from peer.script.files import FOLDER, LAYOUT, LAYOUT_COPIES
from peer.store import privacy_ledger
from peer.store.content import ContentStore
from peer.store.content_folder import as_store_errors, make_private
from peer.store.personal_layers import newest_checkpoint_files, personal_layers
from peer.store.pooled import PoolRecord, read_pooled
from peer.store.record import write_record
from peer.store.state_files import HISTORY_FILE, POOLED_FILE, SKETCHES_FILE, SPLIT_FILE
from peer.system.atomic import atomic_write, remove_tree
from peer.train.team.task_files import code_of_task, reads_local_data, task_files
from peer.versions.files import pin_of
from peer.versions.ledger import LEDGER_FILE

PEER_FILE, SWARM_FILE = "peer.toml", "swarm.toml"
OF_LINKS = ("profile", "max_links", *NetTimeouts.__struct_fields__)  # the settings in `[net]` that a job uses
MAX_LOG_BYTES = 1_000_000  # of a finished job
NO_LIMIT = 2**60  # a finished job's store has only its version
OF_MODEL = ("content", "snapshots", LAYOUT_COPIES, LEDGER_FILE, POOLED_FILE, RESULT_FILE, HASHES_FILE, MEAN_FILE)
KEPT = (*OF_MODEL, LOG, HISTORY_FILE, privacy_ledger.LEDGER_FILE, "daemon.lock")  # in a finished job's state folder


def write_settings(
    folder: Path, job: Job, own: PeerId, site: PeerFile, *, is_approved: bool, has_trained: bool
) -> None:
    """Write the job's `peer.toml`. Only the site's settings go into it.

    An external site measures all its rows, unless it `has_trained` in another job.
    """
    task = job.swarm.task
    code = code_of_task(task) if is_approved else None
    root = Path(os.path.relpath(site.swarm.file.parent, folder))
    data = site.data if reads_local_data(task) else replace(site.data, path=None, test=None)
    if own in job.external and not has_trained:
        data = replace(data, test=data.test or data.path)
    peer = PeerFile(
        identity=replace(site.identity, key=Path(os.path.relpath(site.identity.key, folder))),
        net=NetSettings(listen=(), **{name: getattr(site.net, name) for name in OF_LINKS}),
        discovery=DiscoverySettings(mdns="off", rendezvous=False, dht=False),
        store=_store_of(job, site),
        train=replace(
            site.train,
            trusts=(code.sha256,) if code else (),
            model=_model_of(job, site),
            measure_only=site.train.measure_only or job.mode == "measure" or own in job.external,
        ),
        when=site.when,
        data=data,
        flower=_app_of(site) if has_flower_app(job.swarm) else FlowerSettings(),
        jobs=JobSettings(site=root),
        attack=site.attack,
    )
    with as_store_errors(folder):
        make_private(folder / STATE)
    atomic_write(folder / PEER_FILE, peer_toml(peer).encode())


def _store_of(job: Job, site: PeerFile) -> StoreSettings:
    """The limits follow the job's model, unless the operator has set them."""
    own, default = replace(site.store, folder=Path(STATE)), StoreSettings()
    if (own.max_bytes, own.content_bytes) != (default.max_bytes, default.content_bytes):
        return own
    fitted = store_for(job.swarm.limits.model_max_bytes)
    return replace(own, max_bytes=fitted.max_bytes, content_bytes=fitted.content_bytes)


def _model_of(job: Job, site: PeerFile) -> Path | None:
    return site.train.model if "model" in job.swarm.task.params else None


def _app_of(site: PeerFile) -> FlowerSettings:
    data = str(site.data.path or "")
    given = site.flower.node_config or {}
    config = {key: value.replace(DATA, data) if isinstance(value, str) else value for key, value in given.items()}
    return FlowerSettings(app=Path(CODE), python=site.flower.python or site.jobs.python, node_config=config or None)


def write_files(folder: Path, job: Job, own: PeerId, store_folder: Path) -> None:
    """Write the job's files as its id covers them, and undo any change. Raises `ConfigError` for unsafe ones."""
    code = read_code(store_folder, job)
    with as_store_errors(folder):
        for name in (STATE, CODE) if job.is_script else (STATE,):
            make_private(folder / name)
    atomic_write(folder / SWARM_FILE, swarm_toml(job.swarm_at(own)).encode())
    if job.is_script:
        write_code(code, folder / CODE)
    elif code.keys() == {file.name for file in task_files(job.swarm.task) if file.is_code}:
        write_code(code, folder)
    else:
        raise ConfigError("the job has other files than its settings name")
    save_hashes(code, folder / STATE)
    for name, attachment in job.task_files.items():
        content = read_attachment(store_folder, attachment)
        with as_store_errors(folder / name):
            is_intact = (folder / name).is_file() and (folder / name).read_bytes() == content
        if not is_intact:
            atomic_write(folder / name, content)
    if job.pooled is not None:
        _write_pooled(folder / STATE, read_attachment(store_folder, job.pooled))


def _write_pooled(state: Path, content: bytes) -> None:
    try:
        results = msgspec.msgpack.decode(content, type=tuple[PoolResult, ...])
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"the job's pooled values are invalid: {error}") from None
    if read_pooled(state).results[: len(results)] != results:
        write_record(state / POOLED_FILE, PoolRecord(results))


def trim(folder: Path, job: Job) -> None:
    """Delete what only further training would need. The version, the log, the curves and the script's files stay."""
    state = folder / STATE
    if not state.is_dir():
        return
    saved = saved_versions(state)
    with as_store_errors(state):
        _trim_snapshots(state / "snapshots", job, has_version=saved.current is not None)
        for path in [path for path in state.iterdir() if path.name not in KEPT]:
            remove_tree(path)
        if (state / LOG).is_file() and (state / LOG).stat().st_size > MAX_LOG_BYTES:
            atomic_write(state / LOG, (state / LOG).read_bytes()[-MAX_LOG_BYTES:].partition(b"\n")[2])
    with contextlib.closing(ContentStore(state / "content", max_bytes=NO_LIMIT)) as store:
        for stored in store.objects():
            if saved.current is not None and stored.digest == saved.current.model:
                store.pin(stored.digest, pin_of(saved.current))
            elif stored.digest != saved.joint.model:  # the remark on a lost site names it
                store.remove(stored.digest)
        store.gc(0)  # the unfinished downloads


def _trim_snapshots(folder: Path, job: Job, *, has_version: bool) -> None:
    """The newest checkpoint stays if it has the only model, or the personal layers that an export needs."""
    if not folder.is_dir():
        return
    kept = {folder / SPLIT_FILE, folder / SKETCHES_FILE, folder / FOLDER / LAYOUT, folder / FOLDER}
    if not has_version or (not job.is_script and personal_layers(folder)):
        kept.update(newest_checkpoint_files(folder))
    for path in [*folder.glob(f"{FOLDER}/*"), *folder.iterdir()]:
        if path not in kept:
            remove_tree(path)


def remove(folder: Path) -> None:
    """Delete a job's folder, with all that its script has written there."""
    with as_store_errors(folder), contextlib.suppress(FileNotFoundError):
        remove_tree(folder)
