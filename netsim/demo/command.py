"""Watch real daemons on this machine learn together: on digits, your data or your script.

The next demo empties `--out`. With a script, `results.json` has the `version`, the path of the `export`, and the
`folder` and `notices` of each of the `sites`.

To end soon, a demo with `--data` trains on at most 200,000 rows, 5,000 texts or 1,000 images. It measures on at most
1,000 samples. A slow machine stops early, after 1.2 s for each planned round, but not within the first minute.
Without `--by`, most samples are divided by label, so real sites with more similar data gain less.
"""

import shutil
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource
from rich.console import Console

from aggregation.recipes import recipe_name
from netsim.demo.digits import plan_digits, run_on_digits
from netsim.demo.outcome import MissedTargetError
from netsim.demo.run import MARKER, DemoOptions
from netsim.demo.script import ScriptOptions, plan_script, run_script, site_names
from peer.cli.scripts import WithScript
from peer.cli.swarm.guarantee import checked_epsilon
from peer.config.peer_file import check_attack
from peer.errors import ConfigError, need
from peer.system.atomic import plain_reason
from peer.system.file_changes import split_part
from topology.errors import ComponentError
from topology.registry import ComponentSpec

AGAINST_ATTACKS = "monna"
ATTACKS: Mapping[str, Mapping[str, Any]] = {"alie": {"z": 1.5}}
"""Parameters for attacks whose defaults have no effect on so few peers."""
NOT_FOR_SCRIPTS = {
    **dict.fromkeys(("data", "by", "test", "task", "param"), "a script trains with its own model and data"),
    "rounds": "a script ends with its loop, or by --set rounds.total=N",
    "seed": "a script sets its own seed",
    "attack": "the demo of a script has no attackers",
}


def demo_attack(name: str) -> ComponentSpec | None:
    """Return the attack, if any. Raises `ConfigError` for an unknown attack."""
    if not name:
        return None
    attack = ComponentSpec(name, dict(ATTACKS.get(name, {})))
    try:
        check_attack(attack)
    except ComponentError as error:
        raise ConfigError(f"--attack: {error}") from error
    return attack


def _prepare(out: Path) -> None:
    if out.exists() and not (out / MARKER).exists() and (not out.is_dir() or any(out.iterdir())):
        raise ConfigError(f"{out} exists and is not the output of a demo; choose another folder with --out")
    shutil.rmtree(out, ignore_errors=True)
    try:
        out.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(f"cannot make {out}: {plain_reason(error)}; choose another folder with --out") from error
    (out / MARKER).write_text("Made by `murmuration demo`, which empties this folder when it runs again.\n")


def _check_outside(out: Path, paths: Iterable[Path]) -> None:
    for path in paths:
        if path.resolve().is_relative_to(out.resolve()):
            raise ConfigError(f"{path} is in {out}, which the demo empties; choose another folder with --out")


def _try_script(options: ScriptOptions) -> None:
    for name, reason in NOT_FOR_SCRIPTS.items():
        if click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT:
            raise click.UsageError(f"{reason}; leave out --{name}")
    need("torch")
    plan = plan_script(options)
    _check_outside(options.out, [Path.cwd(), *options.named_paths()])
    _prepare(options.out)
    run_script(plan, options, Console())


def _existing(_ctx: click.Context, _param: click.Parameter, path: Path | None) -> Path | None:
    """Check a path, which may name a sheet."""
    if path is not None and not split_part(path)[0].exists():
        raise click.BadParameter(f"Path {str(path)!r} does not exist.")
    return path


def _rate(_ctx: click.Context, _param: click.Parameter, mbit_s: float | None) -> float | None:
    if mbit_s is not None and not 0.001 <= mbit_s <= 1e6:  # `click.FloatRange` accepts nan
        raise click.BadParameter(f"{mbit_s:g} is not a rate from 0.001 to 1000000 Mbit/s.")
    return mbit_s


@click.command(cls=WithScript)
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    callback=_existing,
    help="Your table, table of texts, or folder of images.",
)
@click.option("--by", default="", metavar="COLUMN", help="Split --data by this column; default: at random.")
@click.option(
    "--test",
    type=click.Path(path_type=Path),
    callback=_existing,
    help="A test set for --data; default: a fifth of --data.",
)
@click.option("--task", type=click.Choice(["table", "text", "images"]), help="The kind of --data; default: guessed.")
@click.option("--param", multiple=True, metavar="KEY=VALUE", help="Parameter of the task, e.g. target=price.")
@click.option(
    "--peers",
    type=click.IntRange(2, 64),
    help="Number of daemons; default: 8, or one for each site of --by, up to 8. Without --by, --data has 3 or 4. "
    "A script has 3.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 100_000),
    help="Number of rounds; default: 50, or 150 to 300 if they are short.",
)
@click.option(
    "--seed", default=1, show_default=True, type=click.IntRange(0), help="Seed of the data split and the initial model."
)
@click.option("--kill-one", is_flag=True, help="Kill -9 one daemon in the middle, and start it again.")
@click.option("--method", default="", metavar="NAME", help="A published method (`murmuration methods recipes`).")
@click.option("--attack", default="", metavar="NAME", help="Attack that a quarter of the daemons run, e.g. sign-flip.")
@click.option("--sites", default="", metavar="A,B,...", help="The values of {site} for a script; default: 0,1,...")
@click.option(
    "--set", "settings", multiple=True, metavar="KEY=VALUE", help="A setting of a script's swarm, as in `swarm new`."
)
@click.option(
    "--upload-mbit",
    type=float,
    callback=_rate,
    metavar="RATE",
    help="Limit each site's upload to RATE Mbit/s, for a script.",
)
@click.option(
    "--epsilon", type=float, callback=checked_epsilon, help="Give each record of a script differential privacy."
)
@click.option(
    "--out", default="demo-output", show_default=True, type=click.Path(path_type=Path), help="Folder for all files."
)
def demo(
    data: Path | None,
    by: str,
    test: Path | None,
    task: str | None,
    param: tuple[str, ...],
    peers: int | None,
    rounds: int | None,
    seed: int,
    kill_one: bool,
    method: str,
    attack: str,
    sites: str,
    settings: tuple[str, ...],
    upload_mbit: float | None,
    epsilon: float | None,
    out: Path,
    script: tuple[str, ...],
) -> None:
    """Watch real daemons on this machine learn together: on digits, your data or your script.

    With a command after --, each daemon trains with that script, and {site} becomes its number, from 0:

      murmuration demo --peers 4 -- python train.py {site}

    The exit code is 0 if all scripts have finished, and the swarm's version is exported and has no known flaw.

    With --data, each daemon gets a part of your data, such as one site. The demo compares each device alone with all
    together, on samples that no device trains on:

      murmuration demo --data patients.csv --by hospital

    --by file splits a folder of tables by file. --by folder splits images in SITE/CLASS/IMAGE by site. The demo ends
    with a version and its report. The exit code is 0 if the model is clearly better than a constant answer.

    Without --data, eight daemons each get a private share of scikit-learn's digits. The exit code is 0 if every honest
    peer is within 2 points of the model trained on all data in one place.

    With --attack, the default method is MoNNA, which withstands attacks if the devices have similar data. Add --method
    d-psgd to see plain averaging under attack.
    """
    if script:
        names = site_names(sites, peers)
        _try_script(
            ScriptOptions(
                script=script,
                sites=names,
                settings=settings,
                upload_mbit_s=upload_mbit or 0.0,
                epsilon=epsilon,
                out=out,
                num_devices=len(names),
                method=recipe_name(method),
                kill_one=kill_one,
            )
        )
        return
    if sites or settings or upload_mbit:
        raise click.UsageError("--sites, --set and --upload-mbit need a script, such as: -- python train.py {site}")
    if epsilon:
        raise click.UsageError("--epsilon needs a script here; a table takes it in `murmuration swarm new`")
    method = recipe_name(method) or (AGAINST_ATTACKS if attack else "")
    common: dict[str, Any] = {"out": out, "rounds": rounds, "seed": seed, "method": method, "kill_one": kill_one}
    common["attack"] = demo_attack(attack)
    if data is not None:
        _check_outside(out, filter(None, (data, test)))
        from netsim.demo.samples import MAX_SITES, DataOptions
        from netsim.demo.user_data import run_on_data

        peers = peers or (MAX_SITES if by else 4 if attack else 3)
        _prepare(out)
        run_on_data(DataOptions(data, by, task or "", param, test, num_devices=peers, **common), Console())
        return
    if by or test or task or param:
        raise click.UsageError("--by, --test, --task and --param need --data FILE")
    need("torch", "sklearn", "matplotlib")
    options = DemoOptions(num_devices=peers or 8, **common)
    plan = plan_digits(options)
    _prepare(out)
    results = run_on_digits(plan, options, Console())
    if not (results.all_are_close and results.all_gained):
        raise MissedTargetError("the swarm did not reach its target (see the table above)")
