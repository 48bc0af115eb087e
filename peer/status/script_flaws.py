"""The flaws that a script's trainer can find in a version, and their description for people."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from peer.advice import Advice, change_setting, successor
from peer.quoting import listed
from peer.status.versions import VersionFlaw

SHORTER_ROUNDS = change_setting("method.local_steps", "20").within("mix more often, as with {}")
HAS_STATISTICS = "has statistics"  # no flaw of its own; a site adds it to "far worse" if its model has BatchNorm
CHECK_STATISTICS = 'The model has BatchNorm, so check that the script passes statistics="frozen".'


class ScriptFlaw(NamedTuple):
    """`says` follows the names of the sites. A version gets `of_version` if half of the sites have this flaw."""

    of_version: VersionFlaw
    says: str
    remedy: str | Advice
    may_be_outage: bool = False  # an outage can cause it too


SCRIPT_FLAWS: Mapping[str, ScriptFlaw] = {
    "diverged": ScriptFlaw(
        "diverged",
        "the last steps gave NaN, and were undone",
        "Lower the learning rate or clip the gradients, and check the data for NaN.",
    ),
    "exploded": ScriptFlaw(
        "diverged",
        "the training loss has risen to over ten times its first value",
        "Lower the learning rate, and check the data. If such a loss is right, pass `evaluate` to murmuration.join.",
    ),
    "outgrown": ScriptFlaw(
        "diverged",
        "the training has diverged, and its weights have grown far too large",
        "Lower the learning rate, and check the data.",
    ),
    "unlearned": ScriptFlaw(
        "diverged",
        "it is far worse than the first weights",
        "Lower the learning rate, and check the data. If that site has missed most rounds, train again with it.",
        may_be_outage=True,
    ),
    "in vain": ScriptFlaw(
        "",
        "the weights have grown far larger, but the training loss has hardly fallen",
        "Lower the learning rate, unless this loss is not meant to fall.",
    ),
    "swings": ScriptFlaw(
        "swings",
        "the score of the mixed model swings from round to round",
        SHORTER_ROUNDS.within("Lower the learning rate, or {}."),
    ),
    "far worse": ScriptFlaw(
        "far worse",
        "it is far worse than the site's own model",
        SHORTER_ROUNDS.within("Train longer, or {}. Also check that the sites' labels agree."),
        may_be_outage=True,
    ),
    "statistics": ScriptFlaw(
        "",
        "the export is far worse than the script's final model, because it has the averaged statistics of BatchNorm",
        "Use the model that the script has saved there.",
    ),
    "unlike statistics": ScriptFlaw(
        "",
        "the statistics of BatchNorm differ lastingly from the averages that the model has",
        'This can spoil the export. Pass statistics="frozen" to murmuration.join or its callback, at all sites.',
    ),
    "unmixed statistics": ScriptFlaw(
        "",
        "the script changes the statistics of frozen layers, which the export lacks, so it has another score",
        successor("--newest-edition").within(
            "Call eval() on those layers after each model.train(), or mix their statistics in {}."
        ),
    ),
    "unjudged": ScriptFlaw(
        "",
        "the script had ended, so it could not judge this version",
        Advice(
            "train again at all sites with `murmuration run DIR --new-run -- COMMAND`", "submit the job again"
        ).within(
            "Test the export on the samples there. If a site has joined after the end, {}. A script needs `with` to "
            "judge if it has several processes, or if the code after its loop changes the model's tensors."
        ),
        may_be_outage=True,
    ),
}


def remedy_for(key: str, *, has_statistics: bool) -> str | Advice:
    """Return the remedy for a flaw. `has_statistics`: the model has BatchNorm."""
    remedy = SCRIPT_FLAWS[key].remedy
    return f"{remedy} {CHECK_STATISTICS}" if has_statistics and key == "far worse" else remedy


def common_flaw(flaws: Sequence[str]) -> VersionFlaw:
    """Return the flaw of a version if half of the sites have one. `flaws` has a key, or "", for each site."""
    serious: list[VersionFlaw] = [
        one.of_version for key, one in SCRIPT_FLAWS.items() if one.of_version for flaw in flaws if flaw == key
    ]
    return max(serious, key=serious.count) if serious and 2 * len(serious) >= len(flaws) else ""


def flaw_notes(sites: Sequence[tuple[str, str]], *, had_outage: bool = False) -> tuple[str, ...]:
    """Return each flaw with its sites and its remedy. `sites` has the name and the key of each site.

    If the run `had_outage`, the flaws that this explains get no remedy of their own.
    """
    notes, has_statistics = [], any(key == HAS_STATISTICS for _, key in sites)
    for key, flaw in SCRIPT_FLAWS.items():
        if names := sorted(name for name, found in sites if found == key):
            remedy = "" if had_outage and flaw.may_be_outage else f" {remedy_for(key, has_statistics=has_statistics)}"
            notes.append(f"At {listed(names)}, {flaw.says}.{remedy}")
    return tuple(notes)
