"""Runs one disturbed swarm to its end, and checks that no script has crashed and all sites export one version."""

from __future__ import annotations

import contextlib
import io
import sys
from collections.abc import Sequence
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor

from benchmarks.gallery.disturbed.cases import Variant
from benchmarks.gallery.disturbed.events import Disturbance, Events, until
from benchmarks.gallery.runs import ROOT
from benchmarks.gallery.site import Site
from netsim.local_swarm import LocalDaemon, LocalSwarm, SwarmError, log_events
from peer.cli.main import exit_code_of
from peer.config.peer_file import DataSettings, TrainSettings
from peer.planning.plan import SwarmRequest, plan_swarm


def export_of_swarm(variant: Variant, disturbance: Disturbance, sites: Sequence[Site]) -> dict[str, Tensor]:
    """Return the version that all sites export. Raises `SwarmError` if a check fails."""
    with _swarm(variant, disturbance, sites) as swarm:

        def has_ended() -> bool:
            logs = (log_events(one.log_path, ("trainer_failed", "script_failed")) for one in swarm.daemons)
            if len(crashes := [event["error"] for log in logs for event in log]) > disturbance.num_kills:
                raise SwarmError(f"a script has crashed: {crashes}")
            return all(site.path_of("last").exists() for site in sites) and all(map(_has_version, swarm.daemons))

        disturbance.play(Events(swarm, sites))
        until(has_ended, "the version")
    first, *others = (safetensors.torch.load_file(_export(daemon)) for daemon in swarm.daemons)
    if not all(torch.equal(first[name], other[name]) for other in others for name in first):
        raise SwarmError("the sites export different models")
    return first


def _swarm(variant: Variant, disturbance: Disturbance, sites: Sequence[Site]) -> LocalSwarm:
    request = SwarmRequest(
        name="gallery",
        task="script",
        method=variant.method,
        settings={"rounds.interval_s": 0, **dict(variant.settings)},
        start_members=disturbance.start_members,
    )
    file = plan_swarm(request).founded_by("the first daemon", request).swarm
    usual_s = TrainSettings().checkpoint_every_s
    swarm = LocalSwarm(sites[0].folder, file, len(sites), data=DataSettings(), checkpoint_every_s=usual_s)
    for daemon, site in zip(swarm.daemons, sites, strict=True):
        torch.save(site, site.path_of("site"))
        daemon.prefix = ("env", f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1")
        daemon.script = (sys.executable, "-m", variant.case.module.__name__, str(site.path_of("site")))
    return swarm


def _has_version(daemon: LocalDaemon) -> bool:
    status = daemon.status()
    return status is not None and status.version is not None and status.version.state == "ready"


def _export(daemon: LocalDaemon) -> Path:
    path, output = daemon.folder / "export.safetensors", io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
        if exit_code_of(["export", str(daemon.folder), "-o", str(path)]):
            raise SwarmError(output.getvalue())
    return path
