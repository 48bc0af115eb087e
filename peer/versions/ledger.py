"""The ledger: a device's copy of the version log in its state folder. Commands read it without a daemon."""

import functools
import hashlib
from collections.abc import Collection, Mapping
from itertools import chain
from pathlib import Path
from statistics import median_high
from typing import Literal

import msgspec

from peer.advice import advising
from peer.config.peer_file import PeerFile
from peer.config.swarm_file import read_canonical
from peer.core.marks import mark_of, marks_of
from peer.core.messages import Count, PeerId, decoded_in_threads
from peer.core.run.course import Outage
from peer.core.run.outages import are_harmful, spans_by_site, witnessed
from peer.core.run.roll import SavedRoll
from peer.core.versions.lineage import base_of, continued_by, steps_in
from peer.core.versions.log import COMPLETE_SHARE, LogEntry, Provisional, Version, VersionLog
from peer.core.versions.metrics import SiteMetrics
from peer.errors import ConfigError
from peer.quoting import listed, short_id
from peer.state.held_out import is_possible
from peer.status.metrics import MetricsTable, metrics_table
from peer.status.outages import (
    EXPORT_ANYWAY,
    UNKNOWN,
    joint_note,
    lost_note,
    missed_rounds_note,
    outage_note,
    repeat_notes,
    short_outages,
)
from peer.status.script_flaws import flaw_notes
from peer.status.site_figures import (
    MISSING_IDEAS,
    SetFigures,
    SiteFigures,
    common_figure,
    favours_earlier_models,
    flaw_of,
    median_site,
    on_common_test,
    pooled,
)
from peer.status.site_metrics import metrics_row
from peer.status.stints import Stint
from peer.status.versions import FLAWS, SiteRow, VersionFlaw, VersionRow, continuation_note, missed_notes
from peer.store.content_folder import object_file, space_of_object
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


class LocalData(msgspec.Struct, frozen=True, array_like=True):
    """Stamps of this device's data. `stamp` changes only with `content`."""

    files: bytes = b""  # their names, sizes and times
    content: bytes = b""
    stamp: bytes = b""


class LastMerge(msgspec.Struct, frozen=True, array_like=True):
    """This site's `LocalData.stamp` and loss at the last version that it took part in."""

    data: bytes = b""
    loss: float | None = None
    numbered_data: bytes = b""  # the stamp at the last version with a number


class Partner(msgspec.Struct, frozen=True, array_like=True):
    """A site that has trained with this device."""

    name: str
    rows: Count


class Partners(msgspec.Struct, frozen=True, array_like=True):
    """The sites that have trained with this device in a `VersionLog.era`, the local one included."""

    era: tuple[int, ...] = ()
    sites: dict[PeerId, Partner] = {}


class RunRoll(msgspec.Struct, frozen=True, array_like=True):
    """The roll of a script's rounds since the version of `generation`."""

    generation: Count = 0
    data: bytes = b""  # as in `SiteState`, so a new run has another one
    roll: SavedRoll = SavedRoll()


class KeptJoint(msgspec.Struct, frozen=True, array_like=True):
    """The last `model` that all sites have trained, while the members keep it and its `rivals` for a lost site."""

    model: bytes = b""
    rivals: tuple[bytes, ...] = ()
    metric: str = ""
    scores: dict[PeerId, float] = {}
    round: Count | None = None  # the model's file has the round of the merge instead

    @property
    def cid(self) -> str:
        return root_cid(self.model) if self.model else ""


class SavedMetrics(msgspec.Struct, frozen=True, array_like=True):
    """A member's post about a version. It stays here after that member has replaced it."""

    peer: PeerId
    name: str
    metrics: SiteMetrics


@decoded_in_threads
class Ledger(msgspec.Struct, frozen=True, array_like=True):
    """The file's content."""

    entries: tuple[tuple[bytes, bytes], ...] = ()  # the digest and the bytes of each entry
    rolled_back_to: Count = 0  # by an order that is not in the log yet
    restored: tuple[int, ...] = ()  # the `Survey.restart_point` that the trainer has followed
    events: tuple[MemberEvent, ...] = ()
    is_off: bool = False  # a founder has turned versions off again
    provisionals: tuple[Provisional, ...] = ()
    data: LocalData = LocalData()
    reviewed: tuple[int, ...] = ()  # the `VersionLog.era` whose version this site has checked
    last_merge: LastMerge = LastMerge()
    objections: Count = 0
    partners: Partners = Partners()
    banned: dict[PeerId, str] = {}  # the names of the banned members that have trained
    roll: RunRoll = RunRoll()
    joint: KeptJoint = KeptJoint()
    metrics: tuple[SavedMetrics, ...] = ()
    stints: tuple[Stint, ...] = ()  # oldest first

    def metrics_of(self, version: Version) -> dict[PeerId, SavedMetrics]:
        """Return the further metrics that members have posted about a version."""
        named = (version.number, version.model)
        return {one.peer: one for one in self.metrics if (one.metrics.number, one.metrics.model) == named}

    def log(self, founder: PeerId) -> VersionLog:
        log = VersionLog(founder)
        for digest, content in self.entries:
            log.append(digest, msgspec.msgpack.decode(content, type=LogEntry))
        log.set_provisionals(self.provisionals)
        return log


def read_ledger(state_folder: Path) -> Ledger:
    """Return the saved ledger. It is empty if the file is missing or damaged. Raises as `read_record` does."""
    return read_record(state_folder / LEDGER_FILE, Ledger) or Ledger()


class SavedVersions:
    """The versions in `log` on the device with `state_folder`. `log` is that of `ledger`."""

    def __init__(self, state_folder: Path, log: VersionLog, ledger: Ledger, *, is_job: bool = False) -> None:
        self.log = log
        self.current = log.versions.get(ledger.rolled_back_to, log.default)
        self.newest = log.versions.get(ledger.rolled_back_to, log.newest)  # it may lack sites that `current` serves
        self._is_off = ledger.is_off
        self._is_job = is_job
        self._banned = ledger.banned
        self.joint = ledger.joint
        self._stints = ledger.stints
        self._metrics_of = ledger.metrics_of
        self._partners = ledger.partners.sites if ledger.partners.era == log.era else {}
        self._is_rolled_back = log.is_rolled_back or ledger.rolled_back_to > 0
        self._content_folder = state_folder / "content"

    @classmethod
    def of(cls, peer: PeerFile) -> SavedVersions:
        ledger = read_ledger(peer.store.folder)
        return cls(peer.store.folder, ledger.log(PeerId("")), ledger, is_job=peer.jobs.site is not None)

    @property
    def default(self) -> Version | None:
        """The version that commands use. None: they use this device's newest model."""
        return None if self._is_off or self._is_outgrown() else self.current

    def _is_outgrown(self) -> bool:
        """Return whether the newest model has learned from the current version's sites, and from many more rows."""
        version = self.current
        if version is None or self._is_rolled_back or not version.learned_from < self._partners.keys():
            return False
        served = self.log.standing(version).served
        unlearned = version.present - version.learned_from
        if version.is_interim and len(served - unlearned) == 1:  # the other sites have joined during the agreement
            return True
        weights = {peer: version.weight_of(site.rows) for peer, site in self._partners.items()}
        return len(served) == 1 or sum(weights.get(peer, 0) for peer in served) < COMPLETE_SHARE * sum(weights.values())

    def notes(self, version: Version) -> list[str]:
        """Return the facts that a user must know before using a version."""
        served = self.log.standing(version).served
        names = {one.peer: one.name or short_id(one.peer) for one in version.contributors}
        notes = [f"It {FLAWS[flaw]}."] if (flaw := self.flaw(version)) else []
        notes += self._script_notes(version)
        if (earlier := self._continued(version)) is not None:
            notes.append(continuation_note("Its run", earlier))
        figures = self.figures(version)
        if unmatched := sorted(names[peer] for peer in names.keys() & figures if figures[peer].has_unmatched_rows):
            notes.append(
                f"Its figure on held-out samples may be too high. The data of {listed(unmatched)} has changed, "
                "and an earlier model may have trained on some of these samples."
            )
        for idea, (lacks, _) in MISSING_IDEAS.items():
            if sites := sorted(names[peer] for peer in names.keys() & figures if figures[peer].missing_idea == idea):
                notes.append(f"The script at {listed(sites)} {lacks}.")
        notes += missed_notes((names[peer], figures[peer].missed_epochs) for peer in names.keys() & figures)
        courses = {names[peer]: course for peer in names.keys() & figures if (course := figures[peer].course)}
        notes += repeat_notes(courses, _names_by_mark(version))
        if not version.number:
            notes.append("It is provisional, because no majority of the members was online.")
        if absent := sorted(names[peer] for peer in names.keys() - served):
            notes.append(f"It was made without {listed(absent)}, and may be wrong on their data.")
        if unlearned := sorted(names[peer] for peer in version.present - version.learned_from):
            notes.append(f"It has not learned from {listed(unlearned)}.")
        return notes + self.notes_on_bans(version) + (self._notes_on_newer(version) if version == self.current else [])

    def _continued(self, version: Version) -> int | None:
        """Return `VersionRow.continues`. A job has only one run, even if its script has started again."""
        starts = {one.run_start for one in self.figures(version).values()} - {0}
        return continued_by(self.log, version, starts) if starts and not self._is_job else None

    def steps(self, version: Version) -> dict[PeerId, int]:
        """Return each site's local steps in a version's model. Those of a rejected training do not count."""
        figures = functools.cache(self.figures)

        def counts(peer: PeerId, at: Version) -> tuple[int | None, int | None]:
            site = figures(at).get(peer, SiteFigures())
            return site.first_step, site.steps

        found = {peer: steps_in(self.log, version, functools.partial(counts, peer)) for peer in figures(version)}
        return {peer: steps for peer, steps in found.items() if steps is not None}

    def stints(self, version: Version) -> list[Stint]:
        """Return this device's training between a version and the version or rollback before it."""
        base = base_of(self.log, version.number)
        return [one for one in self._stints if one.base == base and one.first_round < version.round]

    def _script_notes(self, version: Version) -> tuple[str, ...]:
        """Name the outages if they can explain a poor result, or have harmed the run."""
        figures = self.figures(version)
        sites = [one for one in version.contributors if one.peer in figures]
        flaws = [(one.name or short_id(one.peer), figures[one.peer].script_flaw) for one in sites]
        flaws += [(one.name or short_id(one.peer), figures[one.peer].statistics_flaw) for one in sites]
        outages, epochs = _outages_in(figures)
        rounds = _rounds_in(figures)
        names = _names_by_mark(version)
        with advising(is_job=self._is_job):  # a site and its commands read a job's versions too
            if rounds:
                remark = missed_rounds_note(outages, rounds, names, is_last=version.is_last_round)
            else:
                remark = outage_note(outages, epochs, names)
            notes = flaw_notes(flaws, had_outage=bool(remark))
            is_poor = self.flaw(version) or notes != flaw_notes(flaws)
            if remark and (is_poor or are_harmful(outages, rounds or epochs)):
                notes = (*notes, remark, *self._notes_on_joint(version))
            if lacking := self._lacking(version):
                lost = [] if remark else [lost_note(names.get(site, UNKNOWN) for site in lacking)]
                notes = (*notes, *lost, str(EXPORT_ANYWAY))
        return notes

    def _lacking(self, version: Version) -> set[int]:
        """Return the marks of the needed sites that have missed over a tenth of the run.

        If the swarm hides the positions of the loops, these are the ones that the version was made without.
        """
        figures = self.figures(version)
        released = {site for one in figures.values() for site in one.released}
        outages, epochs = _outages_in(figures)
        return released & spans_by_site(outages, epochs).keys() if epochs else released - marks_of(version.present)

    def _is_partial(self, version: Version) -> bool:
        """A site whose loop has ended is in the model, also if it was offline at the merge."""
        standing = self.log.standing(version)
        ended = {site for one in self.figures(version).values() for site in one.ended}
        served = standing.served | {one.peer for one in version.contributors if mark_of(one.peer) in ended}
        return standing._replace(served=served).is_partial

    def _notes_on_joint(self, version: Version) -> list[str]:
        """Name the last model of all sites, if only a lost site could have chosen it."""
        joint = self.joint
        if version.model not in joint.rivals or not object_file(self._content_folder, joint.model).exists():
            return []
        names = {one.peer: one.name or short_id(one.peer) for one in version.contributors}
        scores = {names[peer]: score for peer, score in joint.scores.items() if peer in names}
        return [joint_note(joint.metric, scores, joint.cid)]

    def notes_on_bans(self, version: Version) -> list[str]:
        """Name the banned members that have taught a version, and the bans that no version has followed yet."""
        notes = []
        if teachers := self._banned.keys() & self.log.teachers_of(version):
            notes.append(f"Its weights have learned from {self._names_of_banned(teachers)}.")
        if version == self.current and (recent := self.recent_bans):
            notes.append(f"No version has been made since the ban of {listed(recent)}.")
        return notes

    @property
    def recent_bans(self) -> list[str]:
        """The names of the members that were banned after the newest version."""
        log = self.log
        recent = self._banned.keys() - log.banned_before_version
        if log.newest and not log.provisionals:
            recent &= log.banned | log.newest.present  # a ban that keeps the model is not in the log
        if log.provisionals:
            recent &= log.provisionals[-1].coverage.data.keys()
        return sorted(self._banned[peer] for peer in recent) if log.newest else []

    def _names_of_banned(self, peers: Collection[PeerId]) -> str:
        sites = self.log.newest.contributors if self.log.newest else ()
        in_use = {one.name for one in sites if one.peer not in self._banned}
        banned = sorted(self._banned[peer] for peer in peers)
        names = listed([f"an earlier device of {name}" if name in in_use else name for name in banned])
        return f"{names}, which {'is' if len(peers) == 1 else 'are'} banned"

    def notes_on_newest_model(self) -> list[str]:
        """Return the reason why commands use this device's newest model, although there is a version."""
        if self.current is None or self._is_off:
            return []
        learned = self.current.learned_from
        later = [site.name or short_id(peer) for peer, site in self._partners.items() if peer not in learned]
        return [f"This is the newest model of this device, because the last version lacks {listed(sorted(later))}."]

    def _notes_on_newer(self, version: Version) -> list[str]:
        notes = []
        known = {one.peer for one in version.contributors}
        later = {peer: site.name for peer, site in self._partners.items()}
        if (newest := self.newest) is not None and newest != version:
            later |= {one.peer: one.name for one in newest.contributors if one.share}
            notes.append(
                f"The newer {newest.title} has only {self.row(newest).attendance}. "
                "A founder's `murmuration swarm finish` makes a default of the online members."
            )
        if lacking := sorted(name or short_id(peer) for peer, name in later.items() if peer not in known):
            notes.append(f"Only `--newest` has learned from {listed(lacking)}, which joined later.")
        return notes

    def overall(self, version: Version) -> SetFigures | None:
        """Return the figures that a version states."""
        sites = list(self.figures(version).values())
        return (median_site(sites) if version.is_robust else None) or pooled(sites)

    def flaw(self, version: Version) -> VersionFlaw:
        """Return why a version is no success, or ""."""
        sites = list(self.figures(version).values())
        flaw = flaw_of(on_common_test(sites) or self.overall(version), sites)
        return flaw or ("incomplete" if self._lacking(version) else "")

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

    @property
    def space(self) -> bytes:
        """The hash of the layout that the members have last agreed on. It is empty if no such model is here."""
        return self.space_of(self.log.current)

    def space_of(self, version: Version | None) -> bytes:
        """Return the hash of a version's layout. It is empty if its model is not here."""
        return space_of_object(self.path(version)) if version else b""

    def is_intact(self, version: Version) -> bool:
        """Return whether the file of a version is here, and has the agreed hash."""
        try:
            with self.path(version).open("rb") as file:
                return hashlib.file_digest(file, "sha256").digest() == version.sha256
        except OSError:
            return False

    def figures(self, version: Version) -> dict[PeerId, SiteFigures]:
        """Return the figures of each member that has signed an evaluation. Unreadable ones are empty."""
        return {peer: figures_in(one.figures) for peer, one in self.log.evaluations(version).items()}

    def row(self, version: Version) -> VersionRow:
        figures = self.figures(version)
        overall = self.overall(version)
        median = median_site(list(figures.values())) if version.is_robust else None
        interval = overall and overall.interval
        ranked = overall.ranked if overall else None
        most_epsilon = _epsilon_of_swarm(version)
        steps = self.steps(version) if self._is_job else {}  # other swarms can have a long lineage
        sites = []
        for one in sorted(version.contributors, key=lambda one: one.name):
            site = figures.get(one.peer, SiteFigures())
            measured = site.main
            sites.append(
                SiteRow(
                    peer=one.peer,
                    name=one.name or short_id(one.peer),
                    rows=one.rows,
                    share=one.share,
                    value=measured.value if measured else None,
                    is_present=one.is_present,
                    has_signed=one.peer in figures,
                    epsilon=site.privacy.epsilon if site.privacy else most_epsilon,
                    steps=steps.get(one.peer, 0),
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
            is_held_out=any(site.held_out for site in figures.values() if not median or site.main is median),
            is_current=version == self.current,
            is_rollback=version == self.current and self._is_rolled_back and version.number > 0,
            is_partial=self._is_partial(version),
            is_median=median is not None,
            is_stored=self.path(version).exists(),
            common=common_figure(figures.values()),
            may_be_too_high=favours_earlier_models(list(figures.values()), is_robust=version.is_robust),
            flaw=self.flaw(version),
            script_notes=self._script_notes(version),
            metrics=self._metrics(version),
            continues=self._continued(version),
            disturbances=_disturbances(version, figures) if self._is_job else (),
        )

    def _metrics(self, version: Version) -> MetricsTable:
        names = {one.peer: one.name for one in version.contributors}
        posted = self._metrics_of(version)
        names |= {peer: one.name for peer, one in posted.items() if peer not in names}
        figures = self.figures(version)
        rows = [
            metrics_row(
                peer, name or short_id(peer), figures.get(peer), posted[peer].metrics if peer in posted else None
            )
            for peer, name in names.items()
        ]
        return metrics_table(rows, has_further=bool(posted))


def _disturbances(version: Version, figures: Mapping[PeerId, SiteFigures]) -> tuple[str, ...]:
    outages, epochs = _outages_in(figures)
    rounds = _rounds_in(figures)
    counts = {
        "repeated": max((one.course.repeated_epochs for one in figures.values() if one.course), default=0),
        "skipped": max((one.missed_epochs for one in figures.values()), default=0),
    }
    lacked = short_outages(outages, rounds or epochs, "rounds" if rounds else "epochs", _names_by_mark(version))
    return (*lacked, *(f"{count:.3g} epochs {verb}" for verb, count in counts.items() if count))


def _rounds_in(figures: Mapping[PeerId, SiteFigures]) -> int:
    """Return the rounds that the courses count, or 0 if they count a script's epochs."""
    return median_high([one.rounds for one in figures.values() if one.course] or [0])


def _outages_in(figures: Mapping[PeerId, SiteFigures]) -> tuple[list[Outage], float]:
    """Return the outages that count, and the epochs of the run. These are 0 if no site has reported its course."""
    courses = {peer: one.course for peer, one in figures.items() if one.course}
    epochs = median_high([one.epochs for one in figures.values() if one.course] or [0.0])
    return list(chain.from_iterable(witnessed(courses).values())), epochs


def _names_by_mark(version: Version) -> dict[int, str]:
    return {mark_of(one.peer): one.name or short_id(one.peer) for one in version.contributors}


def version_rows(peer: PeerFile) -> list[VersionRow]:
    """Return the versions that a device knows, oldest first."""
    saved = SavedVersions.of(peer)
    versions = [*saved.log.versions.values(), *(one.version for one in saved.log.provisionals)]
    return [saved.row(version) for version in versions]


def figures_in(content: bytes) -> SiteFigures:
    """Decode the figures of a signed evaluation. Unreadable ones are empty."""
    try:
        figures = msgspec.msgpack.decode(content, type=SiteFigures)
    except ValueError, RecursionError:
        return SiteFigures()
    sums = [one.sums for one in (figures.held_out, figures.common) if one and one.sums]
    return figures if all(map(is_possible, sums)) else SiteFigures()


def _epsilon_of_swarm(version: Version) -> float | None:
    """Return the ε that no site exceeds, or None if the swarm has none or this release cannot read its settings."""
    try:
        return read_canonical(version.settings).privacy.epsilon or None
    except ConfigError:
        return None
