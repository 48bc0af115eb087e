"""The ledger: a device's copy of the version log in its state folder. Commands read it without a daemon."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Literal

import msgspec

from peer.config.peer_file import PeerFile
from peer.core.messages import Count, PeerId, decoded_in_threads
from peer.core.versions.log import LogEntry, Version, VersionLog
from peer.errors import ConfigError
from peer.quoting import short_id
from peer.state.held_out import is_possible
from peer.status.site_figures import SiteFigures, pooled
from peer.status.versions import SiteRow, VersionRow
from peer.store.content_folder import object_file
from peer.store.dag import root_cid
from peer.store.record import read_record

LEDGER_FILE = "versions"
MAX_EVENTS = 500
CATCH_UP_ROUNDS = 3  # a loop records events only after these, because it may first jump to the swarm's round

EventKind = Literal["joined", "offline", "online", "new data", "restart"]


class MemberEvent(msgspec.Struct, frozen=True, array_like=True):
    """A change of the training members that this device has seen."""

    at_s: Count  # Unix time
    round: Count
    peer: PeerId
    kind: EventKind


@decoded_in_threads
class Ledger(msgspec.Struct, frozen=True, array_like=True):
    """The file's content."""

    entries: tuple[tuple[bytes, bytes], ...] = ()  # the digest and the bytes of each entry
    rolled_back_to: Count = 0  # by an order that is not in the log yet
    restored: tuple[int, ...] = ()  # the `Survey.restart_point` that the trainer has followed
    events: tuple[MemberEvent, ...] = ()
    is_off: bool = False  # a founder has turned versions off again

    def log(self, founder: PeerId) -> VersionLog:
        log = VersionLog(founder)
        for digest, content in self.entries:
            log.append(digest, msgspec.msgpack.decode(content, type=LogEntry))
        return log


def read_ledger(state_folder: Path) -> Ledger:
    """Return the saved ledger. It is empty if the file is missing or damaged. Raises as `read_record` does."""
    return read_record(state_folder / LEDGER_FILE, Ledger) or Ledger()


class SavedVersions:
    """The versions in `log` on the device with `state_folder`. `log` is that of `ledger`."""

    def __init__(self, state_folder: Path, log: VersionLog, ledger: Ledger) -> None:
        self.log = log
        self.current = log.versions.get(ledger.rolled_back_to, log.current)
        self.default = None if ledger.is_off else self.current  # the model of commands; None: the newest one
        self._is_rolled_back = log.is_rolled_back or ledger.rolled_back_to > 0
        self._content_folder = state_folder / "content"

    @classmethod
    def of(cls, peer: PeerFile) -> SavedVersions:
        ledger = read_ledger(peer.store.folder)
        return cls(peer.store.folder, ledger.log(PeerId("")), ledger)

    def numbered(self, number: int) -> Version:
        """Return a version. Raises `ConfigError` if there is none with this number."""
        versions = self.log.versions
        if number in versions:
            return versions[number]
        if not versions:
            raise ConfigError(f"there is no version {number}, because this device has no version yet")
        known = "only version 1" if len(versions) == 1 else f"versions 1 to {len(versions)}"
        raise ConfigError(f"there is no version {number}; this device has {known}, see `murmuration models`")

    def path(self, version: Version) -> Path:
        """Return the file of a version's model. It may be missing."""
        return object_file(self._content_folder, version.model)

    def is_intact(self, version: Version) -> bool:
        """Return whether the file of a version is here, and has the agreed hash."""
        try:
            with self.path(version).open("rb") as file:
                return hashlib.file_digest(file, "sha256").digest() == version.sha256
        except OSError:
            return False

    def figures(self, version: Version) -> dict[PeerId, SiteFigures]:
        """Return the figures of each member that has signed an evaluation. Unreadable ones are empty."""
        return {peer: _figures_in(one.figures) for peer, one in self.log.evaluations(version).items()}

    def row(self, version: Version) -> VersionRow:
        figures = self.figures(version)
        overall = pooled(list(figures.values()))
        interval = overall and overall.interval
        ranked = overall.ranked if overall else None
        sites = []
        for one in sorted(version.contributors, key=lambda one: one.name):
            measured = figures.get(one.peer, SiteFigures()).main
            sites.append(
                SiteRow(
                    peer=one.peer,
                    name=one.name or short_id(one.peer),
                    rows=one.rows,
                    share=one.share,
                    value=measured.value if measured else None,
                    is_present=one.is_present,
                    has_signed=one.peer in figures,
                )
            )
        return VersionRow(
            number=version.number,
            hash=version.sha256.hex(),
            cid=root_cid(version.model),
            round=version.round,
            made_s=version.made_s,
            reason=version.reason,
            members=sum(site.is_present for site in sites),
            sites=tuple(sites),
            metric=overall.metric if overall else "",
            value=overall.value if overall else None,
            low=interval.low if interval else None,
            high=interval.high if interval else None,
            rows=overall.rows if overall else 0,
            auc=ranked.auc if ranked else None,
            is_held_out=any(site.held_out for site in figures.values()),
            is_current=version == self.current,
            is_rollback=version == self.current and self._is_rolled_back,
            is_stored=self.path(version).exists(),
        )


def version_rows(peer: PeerFile) -> list[VersionRow]:
    """Return the versions that a device knows, oldest first."""
    saved = SavedVersions.of(peer)
    return [saved.row(version) for version in saved.log.versions.values()]


def _figures_in(content: bytes) -> SiteFigures:
    try:
        figures = msgspec.msgpack.decode(content, type=SiteFigures)
    except (ValueError, RecursionError):
        return SiteFigures()
    sums = [one.sums for one in (figures.held_out, figures.common) if one and one.sums]
    return figures if all(map(is_possible, sums)) else SiteFigures()
