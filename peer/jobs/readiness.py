"""Finds what an approved job lacks at this site: a program, packages, or data that fit. None of its code runs here."""

import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from peer.config.components import has_flower_app
from peer.config.peer_file import PeerFile
from peer.core.messages import PeerId
from peer.installation import OLDEST_PYTHON, how_to_install_ours, is_ours, pip_install
from peer.jobs.code import Code
from peer.jobs.job import Job
from peer.jobs.requirements import requirements_of
from peer.release import numbers
from peer.train.client.worker_process import search_path
from peer.train.team.task_files import path_exists

CHECK_S = 600.0  # reading a large table takes long
CHECK = (sys.executable, "-P", "-m", "peer.cli.main", "job", "check")
LIST_PACKAGES = """
import json, platform, sys
described = {"python": platform.python_version()}
if sys.version_info >= (3, 8):
    import importlib.metadata, importlib.util
    found = reversed(list(importlib.metadata.distributions()))
    described["packages"] = {one.metadata["Name"] or "": one.version for one in found}
    described["has_module"] = importlib.util.find_spec(sys.argv[1]) is not None
print(json.dumps(described))
"""


class Environment(msgspec.Struct, frozen=True):
    """The answer of `LIST_PACKAGES`."""

    python: str
    packages: dict[str, str] = {}
    has_module: bool = False

    def lacks(self, requirement: Requirement) -> bool:
        """Return whether a requirement applies to this Python, and is not met."""
        markers = {"python_full_version": self.python, "python_version": self.python.rpartition(".")[0]}
        if requirement.marker is not None and not requirement.marker.evaluate(markers):
            return False
        name = canonicalize_name(requirement.name)
        version = next((version for other, version in self.packages.items() if canonicalize_name(other) == name), None)
        return version is None or not requirement.specifier.contains(version, prereleases=True)


class Obstacle(NamedTuple):
    """The cause of a wait. All members get `reason`. `advice` stays at the site, because it can quote records."""

    reason: str
    advice: str = ""


def python_of(job: Job, site: PeerFile) -> Path:
    """Return the interpreter of a job's script or Flower app at a site."""
    of_apps = site.flower.python if has_flower_app(job.swarm) else None
    return of_apps or site.jobs.python or Path(sys.executable)


async def obstacle_of(job: Job, code: Code, own: PeerId, site: PeerFile, folder: Path) -> Obstacle | None:
    """Return what the job in `folder` lacks. For a table, this also saves how the site's columns are spelled."""
    if not site.train.enabled:
        return Obstacle("a trainer", "This device has train.enabled = false.")
    if site.train.measure_only and job.mode != "measure" and own not in job.external:
        return Obstacle("a trainer", "This device has train.measure_only = true, but the job wants it to train.")
    if job.needs_data and not (site.data.path and path_exists(site.data.path)):
        return Obstacle("its data", f"Correct data.path in the site's peer.toml: {site.data.path or 'it is not set'}")
    if not job.is_script:
        return await _obstacle_of_task(folder)
    python = python_of(job, site)
    program = job.command_at(str(python), "")[0] if job.command else str(python)
    if program.removeprefix("./") not in code and not shutil.which(program, path=search_path(python)):
        return Obstacle(f"the program {Path(program).name}", f"{program} was not found; check jobs.python.")
    return await _obstacle_of_python(job, code, python, folder)


async def _obstacle_of_task(folder: Path) -> Obstacle | None:
    """A child process reads the data, so that the daemon stays small."""
    with trio.move_on_after(CHECK_S):
        ended = await trio.run_process(
            [*CHECK, str(folder)], stdin=b"", capture_stdout=True, capture_stderr=True, check=False
        )
        if not ended.returncode:
            return None
        message = ended.stderr.decode(errors="replace").strip().rpartition("murmuration: ")[2]
        reason = ended.stdout.decode(errors="replace").strip().rpartition("\n")[2]
        return Obstacle(reason or "a correction at the site", message)
    return Obstacle("a check of its data", f"The check took more than {CHECK_S:.0f} s.")


async def _obstacle_of_python(job: Job, code: Code, python: Path, folder: Path) -> Obstacle | None:
    """A script needs Murmuration in its Python, and a Flower app needs Flower."""
    needed = [one for one in requirements_of(job, code) if not is_ours(one.name)]
    is_app = has_flower_app(job.swarm)
    if not needed and not is_app and python == Path(sys.executable):
        return None
    environment = await _environment_of(python, "flwr" if is_app else "murmuration", folder)
    if environment is None:
        return Obstacle("a Python that works", f"{python} cannot list its packages; check jobs.python.")
    if not is_app and numbers(environment.python) < numbers(OLDEST_PYTHON):
        advice = f"{python} is Python {environment.python}, which is too old. Name a newer one in jobs.python."
        return Obstacle(f"Python {OLDEST_PYTHON} or newer", advice)
    if not is_app and not environment.has_module:
        return Obstacle("Murmuration in the Python of its jobs", how_to_install_ours(python))
    missing = [] if environment.has_module else ["flwr"]
    missing += [str(one) for one in needed if environment.lacks(one)]
    if missing:
        return Obstacle(f"the packages {', '.join(missing)}", f"Install them: {pip_install(missing, python)}")
    return None


async def _environment_of(python: Path, module: str, folder: Path) -> Environment | None:
    empty = folder / "state" / "empty"  # Python imports from its working folder
    empty.mkdir(exist_ok=True)
    command = [str(python), "-c", LIST_PACKAGES, module]
    listed = await trio.run_process(command, cwd=empty, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
    try:
        return msgspec.json.decode(listed.stdout, type=Environment)
    except msgspec.DecodeError:
        return None
