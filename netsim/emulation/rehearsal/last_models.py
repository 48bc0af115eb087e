"""Lets each site score the model that each script has after its last line.

A script waits for these files when its daemon no longer needs it. To the daemon, its last lines only take longer.

A last model gets no score if a site is offline at the end, or if the code after the loop breaks `evaluate`. Flower
clients and scripts with several ranks get none either.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from netsim.emulation.rehearsal.results import SiteResult
from netsim.emulation.rehearsal.site import RehearsedSite
from peer.script.rehearsal import LAST_MODEL, SCORES, TO_SCORE
from peer.system.atomic import atomic_path


class LastModels:
    """The last models of `sites`. A file is named by its hash, so that equal models are scored once."""

    def __init__(self, sites: Sequence[RehearsedSite]) -> None:
        self._sites = sites
        self._hashes: dict[str, str] = {}  # by site

    def is_waiting(self, site: RehearsedSite) -> bool:
        return _model_of(site).exists() and not (site.progress.folder / TO_SCORE).exists()

    def update(self) -> None:
        """End the waits when all online scripts have run their last line. A site that is stopped cannot wait."""
        are_done = all(_model_of(one).exists() or one.script.has_finished for one in self._sites if one.is_online)
        for site in self._sites:
            if are_done or not site.device.is_wanted:
                self._end_wait(site)

    def end_waits(self) -> None:
        for site in self._sites:
            self._end_wait(site)

    def added_to(self, results: Sequence[SiteResult]) -> tuple[SiteResult, ...]:
        """Return the sites' results with the scores of their last models. Call this after the scripts' end."""
        judges = [_scores_of(site) for site in self._sites]
        scores = {name: tuple(judge.get(model) for judge in judges) for name, model in self._hashes.items()}
        return tuple(replace(result, last_model_scores=scores.get(result.name, ())) for result in results)

    def _end_wait(self, site: RehearsedSite) -> None:
        if not self.is_waiting(site):
            return
        models = {self._hash_of(one): _model_of(one) for one in self._sites if _model_of(one).exists()}
        with atomic_path(site.progress.folder / TO_SCORE) as folder:
            folder.mkdir()
            for name, path in models.items():
                (folder / name).hardlink_to(path)

    def _hash_of(self, site: RehearsedSite) -> str:
        if site.name not in self._hashes:
            with _model_of(site).open("rb") as file:
                self._hashes[site.name] = hashlib.file_digest(file, "sha256").hexdigest()
        return self._hashes[site.name]


def _model_of(site: RehearsedSite) -> Path:
    return site.progress.folder / LAST_MODEL


def _scores_of(site: RehearsedSite) -> dict[str, float | None]:
    path = site.progress.folder / SCORES
    return msgspec.json.decode(path.read_bytes(), type=dict[str, float | None]) if path.exists() else {}
