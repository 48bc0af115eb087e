"""Who reaches a loss sooner on home lines, Murmuration or hivemind's `Optimizer`? Needs root.

    python -m benchmarks.race --text FILE --hivemind PYTHON [--ways pieces hivemind] [--seed 101]

Four sites run `race_script.py`, each in a network namespace with a line of 20 Mbit/s. Murmuration has the settings of
`swarm new`, and rounds of a fixed length. hivemind has local updates and delayed averaging, and the same rounds.
The loss is the mean over the sites' local models. The time counts from a site's first step, so it leaves out our
transfer of the first weights, and hivemind's sites begin with the same seed. Prints one JSON line for each way.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import numpy as np

from benchmarks import changes, race_script
from benchmarks.pieces import PLACES
from benchmarks.race_script import LOG_STEPS, Race
from netsim.demo.script import ScriptOptions, plan_script
from netsim.emulation.backends import net_at
from netsim.local_swarm import LocalSwarm
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, LinkPlan, Plan
from peer.config.peer_file import DataSettings, PeerFile, store_for

SITES = ("site-0", "site-1", "site-2", "site-3")
LINE = LinkPlan(rate_mbit_s=20.0)
GOALS = (2.5, 2.4, 2.3, 2.2)
COMPRESSIONS = {"hivemind": "Float16Compression", "hivemind-8-bits": "Uniform8BitQuantization"}
WAYS = ("pieces", "whole", *COMPRESSIONS)


def command_of(python: str, site: int, race: Race) -> tuple[str, ...]:
    """Return the command of a site's script."""
    return python, "-P", race_script.__file__, str(site), json.dumps(race._asdict())


def logs_of(race: Race) -> list[list[dict[str, float]]]:
    """Return the lines that each site has logged."""
    return [list(map(json.loads, path.read_text().splitlines())) for path in Path(race.out).glob("*.jsonl")]


def wait_for_logs(race: Race, are_running: Callable[[], bool]) -> None:
    """Return when all sites have taken their steps. Raises `SystemExit` if one fails."""
    while True:
        were_running = are_running()
        if sum(map(len, logs_of(race))) == len(SITES) * (race.rounds * race.steps // LOG_STEPS):
            return
        if not were_running:
            raise SystemExit("a site has failed")
        time.sleep(1.0)


def run_murmuration(network: LabNetwork, race: Race, *, has_pieces: bool) -> None:
    """Run a daemon at each site."""
    lengths = f"method.local_steps={race.steps}", f"method.step_count.most={race.steps}"
    settings = (*lengths, f"method.pieces={json.dumps(has_pieces)}")
    script, out = command_of(sys.executable, 0, race), Path(race.out)
    options = ScriptOptions(script=script, sites=SITES, settings=settings, out=out, num_devices=len(SITES))
    swarm = plan_script(options).swarm
    device = PeerFile(net=net_at("/ip4/0.0.0.0/tcp/4001"), store=store_for(swarm.limits.model_max_bytes))
    every_s = device.train.checkpoint_every_s
    with LocalSwarm(out, swarm, len(SITES), data=DataSettings(), checkpoint_every_s=every_s, device=device) as local:
        first = f"/ip4/{network.address(SITES[0])}/tcp/4001/p2p/{local.daemons[0].peer_id}"
        for site, daemon in enumerate(local.daemons):
            daemon.prefix = tuple(network.space(SITES[site]).prefix)
            daemon.script = command_of(sys.executable, site, race)
            local.tell(daemon, (first,) if site else ())
            daemon.start()
        wait_for_logs(race, lambda: all(daemon.is_running for daemon in local.daemons))
        local.kill_all()


def run_hivemind(network: LabNetwork, race: Race, python: str) -> None:
    """Run the script with hivemind at each site."""
    with ExitStack() as stack:
        scripts = []
        for site, name in enumerate(SITES):
            command = [*network.space(name).prefix, *command_of(python, site, race)]
            scripts.append(stack.enter_context(subprocess.Popen(command, stdout=sys.stderr)))
            stack.callback(scripts[-1].kill)
        wait_for_logs(race, lambda: not any(script.poll() for script in scripts))


def figures_of(race: Race) -> dict[str, object]:
    """Return the seconds to each goal, or None if the loss stays above it, and the figures at the end."""
    times_s, losses = (np.mean([[line[key] for line in log] for log in logs_of(race)], axis=0) for key in ("s", "loss"))
    reached = {goal: round(times_s[losses <= goal][0]) if losses.min() <= goal else None for goal in GOALS}
    last_round = losses[-race.steps // LOG_STEPS :]
    return {
        "seconds to a loss": reached,
        "seconds": round(times_s[-1]),
        "loop runs": round(race.rounds * race.steps * race.step_s / times_s[-1], 3),
        "loss in the last round": round(last_round.mean(), 3),
    }


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="a text in ASCII of about a megabyte")
    parser.add_argument("--hivemind", required=True, help="Python interpreter with hivemind, and numpy below 2.4")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=("pieces", "hivemind"))
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--rounds", type=int, default=8, help="of 400 steps of 50 ms")
    parser.add_argument("--seed", type=int, default=101)
    given = parser.parse_args()
    plan = Plan(name="race", hosts=tuple(HostPlan(name=name, link=LINE) for name in SITES))
    for way in given.ways:
        with tempfile.TemporaryDirectory(prefix="race-") as out, lab(plan) as network:
            texts = Path(out, "texts")
            changes.write_texts(given.text, texts, len(SITES), given.seed, PLACES)
            race = Race(str(texts), out, given.seed, given.parameters, 400, given.rounds, 0.05, addresses=[])
            if way in COMPRESSIONS:
                race = race._replace(addresses=list(map(network.address, SITES)), compression=COMPRESSIONS[way])
                run_hivemind(network, race, given.hivemind)
            else:
                run_murmuration(network, race, has_pieces=way == "pieces")
            print(json.dumps({"way": way, "seed": given.seed, **figures_of(race)}), flush=True)


if __name__ == "__main__":
    main()
