"""The README of an export, and its facts as JSON."""

from pathlib import Path

import msgspec

from peer.config.toml_text import toml_value
from peer.evaluation.exports import PROVENANCE_FILE
from peer.evaluation.metrics import EvaluationResult, format_metric
from peer.quoting import in_markdown
from peer.status.metrics import MetricsTable
from peer.versions.origin import Origin


class Score(msgspec.Struct, frozen=True, kw_only=True):
    """The figure that has chosen a version, and all metrics of each site."""

    metric: str
    value: float | None
    metrics: MetricsTable


class Provenance(msgspec.Struct, frozen=True, kw_only=True):
    """The origin of an exported model."""

    swarm: str
    swarm_id: str
    round: int | None
    form: str
    classes: tuple[str, ...] = ()
    measured: tuple[EvaluationResult, ...] = ()
    statistics: str = ""  # as in `StoredModel`
    awaits_merge: bool = False  # ditto
    version: int | None = None
    version_hash: str = ""  # SHA-256 of the version's file in the store, hex
    notes: tuple[str, ...] = ()  # that a reader must know about this model
    origin: Origin | None = None  # how the version was made
    score: Score | None = None  # of the version of a script or a job
    files: tuple[str, ...] = ()  # all files of the export; a later export replaces only these


STATISTICS = {
    "shared": "- batch normalisation uses running statistics of all members",
    "local": "- batch normalisation uses running statistics of one member's data, which the model reveals",
}

NOT_MEASURED = "- the version's report has any scores: `murmuration report`, or `version.html` in a rehearsal"


def write_card(folder: Path, provenance: Provenance, usage: list[str]) -> None:
    """Write README.md and `PROVENANCE_FILE` into `folder`, after its other files. `usage` shows how to load it."""
    (folder / "README.md").write_text(_readme(provenance, usage), encoding="utf-8")
    files = {PROVENANCE_FILE, *(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())}
    provenance = msgspec.structs.replace(provenance, files=tuple(sorted(files)))
    (folder / PROVENANCE_FILE).write_bytes(msgspec.json.format(msgspec.json.encode(provenance)) + b"\n")


def _readme(provenance: Provenance, usage: list[str]) -> str:
    name = in_markdown(" ".join(provenance.swarm.split()))
    at = "" if provenance.round is None else f", round {provenance.round}"
    if provenance.version is not None:
        at = f", version {provenance.version}{at}"
    largest_first = sorted(provenance.measured, key=lambda found: -found.samples)
    measured = [f"- {in_markdown(_in_words(found))}" for found in largest_first]
    measured += _score_lines(provenance.score) if provenance.score else []
    classes = ", and the names of the classes" if provenance.classes else ""
    origin = f"by the members of swarm {provenance.swarm_id[:16]}."
    if provenance.version_hash:
        origin += f" The version's hash is {provenance.version_hash}."
    if provenance.awaits_merge:
        origin = f"on one device of swarm {provenance.swarm_id[:16]}, before the secret merge of all models had ended."
    return "\n".join(
        [
            f"# {name}{at}",
            "",
            f"This model was trained with Murmuration {origin}",
            "",
            *(f"- {in_markdown(note)}" for note in provenance.notes),
            *(measured or [NOT_MEASURED]),
            *([STATISTICS[provenance.statistics]] if provenance.statistics else []),
            "- it can reveal some of the data that it was trained on",
            f"- `{PROVENANCE_FILE}` has these facts for programs{classes}",
            "",
            *usage,
            *(_origin_lines(provenance.origin, provenance.version) if provenance.origin else []),
        ]
    )


def _score_lines(score: Score) -> list[str]:
    lines = score.metrics.in_words(len(score.metrics.sites))
    if score.value is not None:
        lines.insert(0, f"the version's score: {score.metric} {format_metric(score.metric, score.value)}")
    return [f"- {in_markdown(line)}" for line in lines]


def _origin_lines(origin: Origin, version: int | None) -> list[str]:
    facts = (f"- {in_markdown(name)}: {in_markdown(text)}" for name, text in origin.facts(version))
    settings = (f"{path} = {toml_value(value)}".replace("<", r"\u003c") for path, value in origin.settings.items())
    heading = ["## How it was made", "", "These facts describe the site that has exported the model.", ""]
    return [*heading, *facts, "", origin.about_settings, "", "```toml", *settings, "```", ""]


def _in_words(found: EvaluationResult) -> str:
    if found == found.without_figures():
        return f"figures on {found.data} are left out, because they could reveal its records"
    return found.in_words()
