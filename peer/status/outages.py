"""Describes the outages and the repeated epochs of a run for people."""

from collections.abc import Iterable, Mapping

from peer.advice import NEW_RUN, Advice, change_setting, train_again
from peer.core.run.course import Course, Outage
from peer.core.run.outages import spans_by_site
from peer.evaluation.metrics import format_metric
from peer.quoting import listed

UNKNOWN = "a lost site"
JOINT_MODEL_NOTE = "It is the last model that all sites have trained, so it lacks all later rounds."
EXPORT_ANYWAY = Advice("DIR", "DIR/jobs/NAME").within(
    "To export this version all the same: `murmuration export {} -o model`."
)


def repeat_notes(courses: Mapping[str, Course], names: Mapping[int, str]) -> list[str]:
    """Return a sentence for each time that sites have gone back. `courses` are by name, and `names` by mark."""
    repeats: dict[tuple[str, str], dict[str, float]] = {}
    for name, course in sorted(courses.items()):
        for repeat in course.repeats:
            behind = listed(sorted({names.get(site, UNKNOWN) for site in repeat.sites}))
            repeats.setdefault((_epoch(repeat.first), behind), {})[name] = repeat.last
    return [
        f"Repeated epochs: {first} to {_epoch(max(lasts.values()))} at {listed(list(lasts))}, to include {behind}."
        for (first, behind), lasts in repeats.items()
    ]


def outage_note(outages: Iterable[Outage], length: float, names: Mapping[int, str]) -> str:
    """Return the sentences about the long outages in a run of `length` epochs, or ""."""
    sites: dict[str, list[str]] = {}
    for site, spans in spans_by_site(outages, length).items():
        epochs = listed([f"{_epoch(first)} to {_epoch(last)}" for first, last in spans])
        sites.setdefault(epochs, []).append(names.get(site, UNKNOWN))
    parts = sorted(f"{listed(sorted(set(at)))} in the epochs {epochs}" for epochs, at in sites.items())
    return f"Of {_epoch(length)} epochs, training has lacked {'; '.join(parts)}. {NEW_RUN}" if parts else ""


def short_outages(outages: Iterable[Outage], length: float, unit: str, names: Mapping[int, str]) -> list[str]:
    """Return a few words for each site that a run has lacked. `unit` is that of the run's `length`."""
    spans = spans_by_site(outages, length, least=0.0)
    missed = {site: sum(last - first for first, last in spans[site]) for site in spans}
    return sorted(f"{_epoch(amount)} {unit} without {names.get(site, UNKNOWN)}" for site, amount in missed.items())


def lost_note(names: Iterable[str]) -> str:
    """Return the sentences about needed sites that have not returned."""
    return f"Training has gone on without {listed(sorted(names))}. {NEW_RUN}"


def joint_note(metric: str, scores: Mapping[str, float], cid: str) -> str:
    """Return the sentences about the last model that all sites have trained. `scores` are by the site's name."""
    figures = listed([f"{format_metric(metric, score)} at {name}" for name, score in sorted(scores.items())])
    judged = f" Its {metric} is {figures}." if scores else ""
    folder = Advice("DIR", "DIR/jobs/NAME")
    return (
        f"The last model that all sites have trained may serve the missing sites better.{judged} "
        f"To export it: `murmuration export {folder} --cid {cid} -o joint-model`."
    )


def missed_rounds_note(outages: Iterable[Outage], length: int, names: Mapping[int, str], *, is_last: bool) -> str:
    """Return the same for the `length` rounds before a task's version. `is_last`: `rounds.total` has ended them."""
    spans = spans_by_site(outages, length)
    missed = {site: sum(last - first for first, last in spans[site]) for site in spans}
    parts = sorted(f"{names.get(site, UNKNOWN)} in {rounds:.0f}" for site, rounds in missed.items())
    command = change_setting("rounds.total" if is_last else "rounds.version_patience", "NUMBER")
    remedy = train_again(f"To train again, bring all sites online. A founder then adds rounds: {command}.")
    return f"Training has lacked {listed(parts)} of the last {length} rounds. {remedy}" if parts else ""


def _epoch(number: float) -> str:
    return f"{number:.0f}" if number >= 10 else f"{number:.2g}"
