"""`python -m benchmarks.emulated_methods`: run every method simulated and with real daemons.

`--recipes` runs every recipe in a small scenario instead. Both print Markdown tables.

The file has the variations and the papers' claims, then the Markdown tables, then the command. Titles, names and notes
are copied to the page, and `--only` matches the page's rows by them.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec
from msgspec.structs import replace
from rich.console import Console

from aggregation.recipes import RECIPES
from benchmarks.findings.experiment import Claim, Variation, VariationRuns, accuracy, band, final, mean_shown
from benchmarks.page_parts import read_part, write_part
from netsim.emulation.campaign import emulate_all
from netsim.emulation.command import WORLDS
from netsim.experiments.campaign import RunSpec
from netsim.experiments.report.curves import MeanEstimate, estimate
from netsim.experiments.running import run_with_progress
from netsim.local_swarm import SwarmError
from netsim.namespaces.spaces import why_not
from netsim.results.run_folder import read_run
from peer.errors import ConfigError, MurmurationError

D_PSGD = "D-PSGD"
DFEDSAM = "DFedSAM"
DFEDSAM_MGS = "DFedSAM-MGS"
MODEST = "MoDeST"
VARIANCE = "variance-corrected averages"
MONNA = "MoNNA"
A2CID2_RING = "A²CiD² on a ring"
AD_PSGD_RING = "AD-PSGD on a ring"
CHOCO = "CHOCO-SGD"
LATE = "late merge"
NO_MERGE = "the same without the merge"
FLIPPED = "MoNNA, two of ten flip signs"
FLIPPED_MEAN = "plain mean, two of ten flip signs"
ALIE = "MoNNA, two of ten do ALIE"

RING = {"topology.family": {"name": "ring"}}
PLAIN = {"method.mixer": {"name": "linear"}}


def _attacked(name: str) -> dict[str, Any]:
    return {"attack": {"attack": {"name": name}, "who": {"name": "random", "share": 0.2}}}


CALM: tuple[Variation, ...] = (
    Variation(D_PSGD, "variance-corrected", PLAIN),
    Variation(DFEDSAM, "dfedsam"),
    Variation(DFEDSAM_MGS, "dfedsam-mgs"),
    Variation(MODEST, "modest"),
    Variation(VARIANCE, "variance-corrected"),
    Variation(MONNA, "monna"),
    Variation(FLIPPED, "monna", _attacked("sign-flip")),
    Variation(FLIPPED_MEAN, "monna", {**PLAIN, **_attacked("sign-flip")}),
    Variation(ALIE, "monna", _attacked("alie")),
    Variation("DADAO", "dadao"),
    Variation("A²CiD²", "a2cid2"),
    Variation(A2CID2_RING, "a2cid2", RING),
    Variation(AD_PSGD_RING, "a2cid2", {**RING, "method.algorithm": {"name": "ad-psgd"}}),
    Variation(LATE, "late-merge"),
    Variation(NO_MERGE, "late-merge", {"protocol.group": False}),
    Variation("push-sum", "push-sum"),
    Variation(CHOCO, "choco"),
    Variation(
        "BEER",
        "choco",
        {
            "method.algorithm": {"name": "beer", "codec": {"name": "top-k", "ratio": 0.3}, "gamma": 0.6},
            "method.step": {"name": "sgd", "lr": 0.1},
        },
    ),
    Variation(
        "DES-LOC",
        "variance-corrected",
        {**PLAIN, "method.algorithm": {"name": "des-loc"}, "method.step": {"name": "adam", "lr": 0.002}},
    ),
    Variation(
        "eager updates",
        "variance-corrected",
        {
            **PLAIN,
            "method.algorithm": {"name": "eager"},
            "method.outer": {"name": "diloco", "lr": 0.3, "momentum": 0.8},
            "rounds.quorum": 0.0,
        },
    ),
)
"""The variations without faults."""

FAULTS: Mapping[str, Any] = {
    "timeline": [
        {"at_s": 0.0, "event": {"name": "link-loss", "share": 0.1}},
        {"at_s": 8.0, "event": {"name": "freeze", "who": {"name": "random", "share": 0.07}, "for_s": 20.0}},
        {"at_s": 20.0, "event": {"name": "crash", "who": {"name": "random", "share": 0.3}}},
    ]
}
"""A tenth of all packets is lost, one peer freezes for 20 seconds, and three tenths are killed permanently."""

HIT: tuple[Variation, ...] = tuple(
    Variation(name, scenario, FAULTS)
    for name, scenario in (
        (DFEDSAM, "dfedsam"),
        (DFEDSAM_MGS, "dfedsam-mgs"),
        (MODEST, "modest"),
        (VARIANCE, "variance-corrected"),
        (MONNA, "monna"),
        ("DADAO", "dadao"),
        ("A²CiD²", "a2cid2"),
        (LATE, "late-merge"),
    )
)


def claims(runs: VariationRuns) -> list[Claim]:
    """Return the papers' claims, evaluated on the runs of `CALM` in one world."""
    distance, traffic = final("consensus"), final("bytes_sent")
    gain = runs.differences

    return [
        Claim(
            "DFedSAM-MGS: more exchanges in a round make models agree [Shi et al. 2023]: squared distance to their "
            "mean, by DFedSAM's",
            runs.ratios((DFEDSAM_MGS, distance), (DFEDSAM, distance)),
            high=0.5,
            digits=2,
        ),
        Claim(
            "MoDeST: 3 to 14 times fewer bytes than D-PSGD [de Vos et al. 2023]: here in as many rounds, half of all "
            "peers sampled",
            runs.ratios((D_PSGD, traffic), (MODEST, traffic)),
            low=3.0,
            high=14.0,
            digits=1,
        ),
        Claim(
            "Variance correction from equal first weights, where it has no use: gain in accuracy over the plain mean",
            gain(VARIANCE, D_PSGD),
        ),
        Claim(
            "MoNNA withstands liars [Farhadkhani et al. 2023]: accuracy lost to two that flip signs",
            gain(MONNA, FLIPPED),
            high=0.03,
        ),
        Claim("the same with ALIE", gain(MONNA, ALIE), high=0.03),
        Claim("a plain mean does not: accuracy lost", gain(MONNA, FLIPPED_MEAN), low=0.3),
        Claim(
            "A²CiD²: on a ring, as if there were more exchanges [Nabli et al. 2023]: squared distance of the models to "
            "their mean, by AD-PSGD's",
            runs.ratios((A2CID2_RING, distance), (AD_PSGD_RING, distance)),
            high=0.8,
            digits=2,
        ),
        Claim(
            "One merge at the end makes up for seldom exchanges [Zhu et al. 2025]: accuracy that it gains",
            gain(LATE, NO_MERGE),
            low=0.0,
        ),
        Claim(
            "CHOCO-SGD learns from a part of the bytes [Koloskova et al. 2019]: bytes, by D-PSGD's",
            runs.ratios((CHOCO, traffic), (D_PSGD, traffic)),
            high=0.7,
            digits=2,
        ),
    ]


# With `--recipes`, every recipe runs in one small scenario: `murmuration sim recipe`.

SCENARIO = "recipe"

_LINEAR = {"task": {"name": "digits-mlp", "hidden": 0}}
_ADAM = {"method.step.lr": 0.003}

SETTINGS: Mapping[str, Mapping[str, Any]] = {
    "adloco": {"method.step.step": {"name": "adam", "lr": 0.003}},
    "bristle": {
        **_LINEAR,
        "method.selector": {"name": "head", "layers": ["0"]},
        "method.mixer.classes_per_peer": 4,
        "method.step.lr": 0.3,
    },
    "dadao": {
        **_LINEAR,
        "method.algorithm": {"name": "dadao", "mu": 0.1, "smoothness": 5.0},
        "method.step.weight_decay": 0.1,
        "method.local_steps": 1,
        "method.batch_size": 64,
        "rounds.total": 40,
        "world.step_s": {"name": "constant", "value": 0.3},
    },
    "demo": {
        "method.step.lr": 0.01,
        "method.local_steps": 4,
        "rounds.total": 30,
        "world.step_s": {"name": "constant", "value": 0.1},
    },
    "co2": _ADAM,
    "des-loc": _ADAM,
    "dilocox": {**_ADAM, "method.algorithm.rank": 8},
    "fedcompass": {**_ADAM, "method.step_count.round_s": 0.5},
    "mt-dao": _ADAM,
    "dgc": {"method.algorithm.ratio": 0.01, "method.algorithm.warmup": 2},
    "diloco": _ADAM,
    "distributed-lion": {"method.step.lr": 0.01},
    "eager-diloco": _ADAM,
    "monna": {"method.mixer.f": 1},
    "one-bit-adam": {
        "method.step.lr": 0.02,
        "method.algorithm.warmup": 5,
        "method.local_steps": 4,
        "rounds.total": 30,
        "world.step_s": {"name": "constant", "value": 0.1},
    },
    "streaming-diloco": _ADAM,
}
"""Further settings that a recipe needs with little data, few rounds and few peers."""

_RISES = "accuracy still rises"

NOTES: Mapping[str, str] = {
    "beer": _RISES,
    "bristle": "linear model",
    "dadao": f"linear model, 40 gradients; {_RISES}",
    "demo": _RISES,
    "dgc": _RISES,
    "distributed-lion": _RISES,
    "one-byte-zo": _RISES,
}
"""Why a recipe's accuracy is low in this scenario."""

RECIPE_FAULTS: Mapping[str, Any] = {
    "timeline": [
        {"at_s": 0.0, "event": {"name": "link-loss", "share": 0.1}},
        {"at_s": 2.0, "event": {"name": "freeze", "who": {"name": "random", "share": 0.25}, "for_s": 4.0}},
        {"at_s": 4.0, "event": {"name": "crash", "who": {"name": "random", "share": 0.25}}},
    ]
}
"""A tenth of all packets is lost, one peer of four freezes for four seconds, and one is killed permanently."""


def _all(further: Mapping[str, Any]) -> tuple[Variation, ...]:
    return tuple(
        Variation(name, SCENARIO, {"recipe": name, **SETTINGS.get(name, {}), **further}) for name in sorted(RECIPES)
    )


RECIPE_CALM, RECIPE_HIT = _all({}), _all(RECIPE_FAULTS)


NOT_RUN = "not run"


class PageSection(NamedTuple):
    """Variations under one title, with their simulated runs and their real runs in the backend `world`."""

    title: str
    variations: Sequence[Variation]
    simulated: VariationRuns
    live: VariationRuns
    world: str


def page_part(parts: Sequence[PageSection]) -> str:
    """Return the Markdown for the methods. Claims are shown only if all their runs exist."""
    lines: list[str] = []
    for part in parts:
        lines += [f"### {part.title}", "", *_rows(part), ""]
        if all(part.live.get(variation.name) for variation in CALM):
            lines += ["### Claims of the papers", "", *_claims(part), ""]
    lines += [*circumstances(parts), "", "```sh"]
    faults = Variation("", "", FAULTS).command.partition("--set ")[2]
    for part in parts:
        lines.append(f"# {part.title}. With real daemons: `emulate --in {part.world}` in place of `sim`")
        commands = [variation.command for variation in part.variations]
        if any(faults in command for command in commands):
            lines.append(f"FAULTS={faults}")
        lines += [command.replace(faults, '"$FAULTS"') for command in commands]
    return "\n".join([*lines, "```"])


def next_run(runs: MeanEstimate) -> tuple[float, float]:
    """Return the 95 % prediction interval for one more run, assuming a normal distribution."""
    half_width = runs.half_width * math.sqrt(runs.num_runs + 1)
    return runs.mean - half_width, runs.mean + half_width


def _rows(part: PageSection) -> Iterator[str]:
    yield "| method | simulated | 95 % prediction interval | real daemons | inside | seconds | crashed daemons |"
    yield "|---|---|---|---|---|--:|--:|"
    for variation in part.variations:
        simulated = part.simulated.metrics(variation.name, accuracy)
        low, high = next_run(estimate(simulated))
        runs = part.live[variation.name]
        values = part.live.metrics(variation.name, accuracy)
        is_inside = all(value is not None and low <= value <= high for value in values)
        cells = (
            variation.name,
            mean_shown(simulated, 3),
            f"{max(0.0, low):.3f} … {min(1.0, high):.3f}",
            ", ".join("-" if value is None else f"{value:.3f}" for value in values),
            ("yes" if is_inside else "**no**") if runs else NOT_RUN,
            ", ".join(f"{run.record.outcome.at_s:.0f}" for run in runs),
            str(sum(event.name == "died" for run in runs for event in run.record.events)),
        )
        yield "| " + " | ".join(cells) + " |"


def _claims(part: PageSection) -> Iterator[str]:
    yield "| claim | accepted | simulated | real daemons |"
    yield "|---|---|---|---|"
    for simulated, live in zip(claims(part.simulated), claims(part.live), strict=True):
        yield f"| {simulated.what} | {band(simulated)} | {_outcome(simulated)} | {_outcome(live)} |"


def _outcome(claim: Claim) -> str:
    return mean_shown(claim.values, claim.digits) + ("" if claim.verdict in ("", "yes") else f" ({claim.verdict})")


def circumstances(parts: Sequence[PageSection]) -> Iterator[str]:
    """Yield a line with the dates, cores and load of the real runs."""
    of_all_runs = [run.record.live for part in parts for runs in part.live.values() for run in runs]
    if lives := [live for live in of_all_runs if live is not None]:
        days = sorted({live.began[:10] for live in lives})
        loads = [live.load_mean for live in lives]
        when = " to ".join(dict.fromkeys((days[0], days[-1])))
        yield f"Real daemons: {when}, {lives[0].cores} cores, load {min(loads):.0f} to {max(loads):.0f}."


def recipe_part(calm: PageSection, hit: PageSection) -> str:
    """Return the Markdown for the recipes: a row for each, and the commands that repeat it."""
    lines = [f"| recipe | idea | simulated | real | simulated, {hit.title} | real, {hit.title} |", "|---" * 6 + "|"]
    for variation in calm.variations:
        cells = [cell for part in (calm, hit) for cell in _cells(part, variation.name)]
        lines.append(f"| {' | '.join([f'`{variation.name}`', _idea(variation.name), *cells])} |")
    return "\n".join([*lines, "", *circumstances((calm, hit)), "", "```sh", *_commands(calm, hit), "```"])


def _idea(name: str) -> str:
    return RECIPES[name].summary + (f" *({NOTES[name]})*" if name in NOTES else "")


def with_all_recipes(part: str) -> str:
    """Return a result of `recipe_part` with a row for every recipe, in order and with its current summary."""
    lines = part.splitlines()
    places = [place for place, line in enumerate(lines) if line.startswith("| `")]
    measured = {lines[place].split("`")[1]: lines[place].removesuffix(" |").split(" | ")[-4:] for place in places}
    lines[places[0] : places[-1] + 1] = [
        f"| {' | '.join([f'`{name}`', _idea(name), *measured.get(name, [NOT_RUN] * 4)])} |" for name in sorted(RECIPES)
    ]
    return "\n".join(lines)


def _cells(part: PageSection, name: str) -> tuple[str, str]:
    simulated = part.simulated.metrics(name, accuracy)
    return mean_shown(simulated, 3), ", ".join(_verdicts(part.simulated, part.live, name)) or NOT_RUN


def _verdicts(simulated: VariationRuns, live: VariationRuns, name: str) -> Iterator[str]:
    """Yield the accuracy of each real run. Add the prediction interval if the accuracy is outside it."""
    low, high = next_run(estimate(simulated.metrics(name, accuracy)))
    for value in live.metrics(name, accuracy):
        if value is None:
            yield "-"
        elif low <= value <= high:
            yield f"{value:.3f}"
        else:
            yield f"**{value:.3f}**, not {max(0.0, low):.3f} … {min(1.0, high):.3f}"


def _commands(calm: PageSection, hit: PageSection) -> Iterator[str]:
    """Yield a command for all recipes that need only their names, and one for each that needs more."""
    plain = [variation for variation in calm.variations if len(variation.settings) <= 1]
    yield f"# With real daemons: `emulate --in {calm.world}` in place of `sim`"
    yield from map(_of_any, plain[:1])
    yield from (variation.command for variation in calm.variations if variation not in plain)
    yield f"# {hit.title}; with real daemons: `emulate --in {hit.world}` in place of `sim`. Add the settings above"
    yield from (_of_any(variation) for variation in hit.variations if plain and variation.name == plain[0].name)


def _of_any(variation: Variation) -> str:
    return msgspec.structs.replace(variation, settings={**variation.settings, "recipe": "NAME"}).command


LIVE = "Real daemons: "


def merged(old: str, new: str, names: str) -> str:
    """Return `old` with the rows and commands of `new`, which replace matching ones or are appended.

    Both texts are results of `page_part` or `recipe_part`. `names` lists the methods in `new`.
    """
    added = dict(_sections(new))
    lines: list[str] = []
    for title, section in _sections(old):
        rows = {_key(line): line for line in added.pop(title, []) if _key(line)}
        where = next((place + 1 for place in reversed(range(len(section))) if _key(section[place])), len(section))
        known = {_key(line) for line in section}
        lines += [rows.get(_key(line), line) for line in section[:where]]
        lines += [line for key, line in rows.items() if key not in known]
        lines += section[where:]
    machine = next((line.removeprefix(LIVE) for line in new.splitlines() if line.startswith(LIVE)), "")
    lines = [line for line in lines if not line.startswith(f"{names}: ")]
    place = next((place + 1 for place, line in enumerate(lines) if line.startswith(LIVE)), len(lines))
    return "\n".join([*lines[:place], *([f"{names}: {machine}"] if machine else []), *lines[place:]])


def _sections(part: str) -> Iterator[tuple[str, list[str]]]:
    """Split a part at its headings and shell comments, and yield the first line and all lines of each section."""
    section: list[str] = []
    for line in part.strip().splitlines():
        if line.startswith("#") and section:
            yield section[0], section
            section = []
        section.append(line)
    yield section[0], section


def _key(line: str) -> str:
    """Return the key that identifies a row or a command, or "" for other lines."""
    if line.startswith("| ") and not line.startswith(("| method ", "| claim ", "| recipe ")):
        return line.split(" | ")[0]
    return line if line.startswith("murmuration ") else ""


COMMAND = "python -m benchmarks.emulated_methods"
RECIPES_COMMAND = f"{COMMAND} --recipes"
PARTS = (
    ("Without faults", CALM, "processes"),
    ("With faults", HIT, "namespaces"),
)
RECIPE_PARTS = (("without faults", RECIPE_CALM, "processes"), ("with faults", RECIPE_HIT, "namespaces"))


@click.command()
@click.option("--out", default="runs", show_default=True, type=click.Path(path_type=Path, file_okay=False))
@click.option("--recipes", is_flag=True, help="Run all recipes in a small scenario instead.")
@click.option("--only", multiple=True, metavar="NAME", help="Only this method, as the tables name it; may be repeated.")
@click.option("--in", "where", type=click.Choice(WORLDS), help="Only the runs of this world.")
@click.option("--live-seeds", default=1, show_default=True, type=click.IntRange(0, 100), help="Runs of real daemons.")
@click.option("--write", type=click.Path(path_type=Path), help="A page to write the tables into, between its markers.")
def methods(
    out: Path, recipes: bool, only: tuple[str, ...], where: str | None, live_seeds: int, write: Path | None
) -> None:
    """Run every method simulated and with real daemons. Runs that exist in OUT are reused.

    Runs in processes have no faults. Runs in namespaces need root, lose packets and kill peers. This takes an hour, and
    --recipes another one. With --only, the other rows of the page stay unchanged. --live-seeds 0 only simulates.
    """
    all_parts = RECIPE_PARTS if recipes else PARTS
    offered = [part for part in all_parts if recipes or where in (None, part[2])]
    known = dict.fromkeys(variation.name for _, several, _ in offered for variation in several)
    for name in only:
        if name not in known:
            raise ConfigError(f"--only {name!r}: no such method; known: {', '.join(known)}")
    chosen = [(title, [v for v in several if not only or v.name in only], world) for title, several, world in offered]
    wanted = {world for _, several, world in chosen if several and live_seeds and where in (None, world)}
    if "namespaces" in wanted and (reason := why_not()):
        raise ConfigError(f"{reason}; --in processes needs less")
    console = Console()
    simulated = [task for _, several, _ in chosen for variation in several for task in variation.tasks()]
    run_with_progress(simulated, out, workers=0, threads=1, dask="", console=console)
    parts = []
    for title, several, world in chosen:
        if several:
            tasks = {variation.name: variation.tasks() for variation in several}
            live = {name: [out / f"{t.folder}-{world}" for t in of_all[:live_seeds]] for name, of_all in tasks.items()}
            if world in wanted:
                for name, of_all in tasks.items():
                    _emulate(of_all[:live_seeds], live[name], world, out, console)
            sims = {name: [out / task.folder for task in of_all] for name, of_all in tasks.items()}
            parts.append(PageSection(title, several, _read(sims), _read(live), world))
    text = recipe_part(*parts) if recipes else page_part(parts)
    if write is None:
        click.echo(text)
    else:
        command = RECIPES_COMMAND if recipes else COMMAND
        text = merged(read_part(write, command), text, ", ".join(only)) if only and write.exists() else text
        write_part(write, command, with_all_recipes(text) if recipes else text)


def _emulate(tasks: Sequence[RunSpec], folders: Sequence[Path], world: str, out: Path, console: Console) -> None:
    """Do the missing runs with real daemons."""
    for task, folder in zip(tasks, folders, strict=True):
        if not folder.exists():
            try:
                emulate_all([replace(task, scenario=replace(task.scenario, twins=False))], world, out, console)
            except SwarmError as error:
                if not folder.exists():
                    raise
                console.print(str(error), highlight=False)  # and the table counts them


def _read(folders: dict[str, list[Path]]) -> VariationRuns:
    return VariationRuns(
        {name: [read_run(one) for one in several if one.exists()] for name, several in folders.items()}
    )


if __name__ == "__main__":
    try:
        methods()
    except MurmurationError as error:
        sys.exit(f"methods: {error}")
