"""Who reaches a loss sooner on home lines, Murmuration or hivemind's `Optimizer`? Needs root.

    python -m benchmarks.race --text FILE --hivemind PYTHON [--ways pieces hivemind] [--seed 101]

Four sites run `race_script.py`, each in a network namespace with a line of 20 Mbit/s. Murmuration has the settings of
`swarm new`, and rounds of a fixed length. hivemind has local updates and delayed averaging, and the same rounds.
The loss is the mean over the sites' local models. The time counts from a site's first step, so it leaves out our
transfer of the first weights, and hivemind's sites begin with the same seed. Prints one JSON line for each way.

The sites train a small language model inside one of 25 million parameters. hivemind 1.1.12 waits for a running average
before its next local step.
"""

import argparse
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from benchmarks import changes
from benchmarks.pieces import PLACES
from benchmarks.tasks import race_script
from benchmarks.tasks.race_script import Race
from netsim.demo.script import ScriptOptions, plan_script
from netsim.emulation.backends import net_at
from netsim.local_swarm import LocalSwarm
from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, LinkPlan, Plan
from peer.config.peer_file import DataSettings, PeerFile, store_for

SITES = ("site-0", "site-1", "site-2", "site-3")
LINE = LinkPlan(rate_mbit_s=20.0)
STEPS, STEP_S = 400, 0.05  # of a round, and of a step
GOALS = (2.5, 2.4, 2.3, 2.2)
UNTRAINED = {"step": 0.0, "loss": math.inf}
COMPRESSIONS = {"hivemind": "Float16Compression", "hivemind-8-bits": "Uniform8BitQuantization"}
WAYS = ("pieces", "whole", *COMPRESSIONS)


def command_of(python: str, site: int, race: Race) -> tuple[str, ...]:
    """Return the command of a site's script."""
    return python, "-P", race_script.__file__, str(site), json.dumps(race._asdict())


def logs_of(race: Race) -> list[list[dict[str, float]]]:
    """Return the lines that each site has logged."""
    return [list(map(json.loads, path.read_text().splitlines())) for path in Path(race.out).glob("*.jsonl")]


def wait_for_end(race: Race, are_running: Callable[[], bool]) -> None:
    """Return when the race is over for all sites. Raises `SystemExit` if one fails."""
    ends_at = math.inf
    while time.monotonic() < ends_at:
        if not are_running():
            raise SystemExit("a site has failed")
        if len(list(Path(race.out).glob("*.jsonl"))) == len(SITES):
            ends_at = min(ends_at, time.monotonic() + race.seconds)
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
        wait_for_end(race, lambda: all(daemon.is_running for daemon in local.daemons))
        local.kill_all()


def run_hivemind(network: LabNetwork, race: Race, python: str) -> None:
    """Run the script with hivemind at each site."""
    with ExitStack() as stack:
        scripts = []
        for site, name in enumerate(SITES):
            command = [*network.space(name).prefix, *command_of(python, site, race)]
            scripts.append(stack.enter_context(subprocess.Popen(command, stdout=sys.stderr, start_new_session=True)))
            stack.callback(os.killpg, scripts[-1].pid, signal.SIGKILL)  # hivemind has further processes
        wait_for_end(race, lambda: all(script.poll() is None for script in scripts))


def figures_of(race: Race) -> dict[str, object]:
    """Return the seconds and steps to each goal, or None if the loss stays above it, and the figures at the end."""
    logs = logs_of(race)

    def mean_at(at_s: float, key: str) -> float:
        """Return the mean of the sites' newest values."""
        return statistics.mean(next((one for one in log[::-1] if one["s"] <= at_s), UNTRAINED)[key] for log in logs)

    seconds = range(1, round(race.seconds) + 1)
    reached = {goal: next((at_s for at_s in seconds if mean_at(at_s, "loss") <= goal), None) for goal in GOALS}
    return {
        "seconds to a loss": reached,
        "steps to a loss": {goal: at_s and round(mean_at(at_s, "step")) for goal, at_s in reached.items()},
        "loop runs": round(mean_at(race.seconds, "step") * race.step_s / race.seconds, 3),
        "last loss": round(mean_at(race.seconds, "loss"), 3),
    }


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--text", type=Path, required=True, help="a text in ASCII of about a megabyte")
    parser.add_argument("--hivemind", required=True, help="Python interpreter with hivemind, and numpy below 2.4")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=("pieces", "hivemind"))
    parser.add_argument("--parameters", type=int, default=25_000_000)
    parser.add_argument("--seconds", type=float, default=180.0, help="of each way")
    parser.add_argument("--seed", type=int, default=101)
    given = parser.parse_args()
    plan = Plan(name="race", hosts=tuple(HostPlan(name=name, link=LINE) for name in SITES))
    for way in given.ways:
        with tempfile.TemporaryDirectory(prefix="race-") as out, lab(plan) as network:
            texts = Path(out, "texts")
            changes.write_texts(given.text, texts, len(SITES), given.seed, PLACES)
            race = Race(str(texts), out, given.seed, given.parameters, STEPS, given.seconds, STEP_S, addresses=[])
            if way in COMPRESSIONS:
                race = race._replace(addresses=list(map(network.address, SITES)), compression=COMPRESSIONS[way])
                run_hivemind(network, race, given.hivemind)
            else:
                run_murmuration(network, race, has_pieces=way == "pieces")
            print(json.dumps({"way": way, "seed": given.seed, **figures_of(race)}), flush=True)


if __name__ == "__main__":
    main()
