"""Does `pooled_mean_std` give the model that a scale from all rows gives? Real daemons train on California housing.

    python -m benchmarks.pooled FILE [--seeds 1 2 3]

FILE is a CSV file with the column `ocean_proximity`. A third site joins after the first two have ended.
"""

import argparse
import tempfile
import time
from pathlib import Path

from netsim.local_swarm import LocalDaemon, LocalSwarm, SwarmError, log_events
from peer.config.peer_file import DataSettings
from peer.planning.plan import SwarmRequest, plan_swarm

SCRIPT = Path(__file__).parent / "tasks" / "pooled_script.py"
SITES, SCALES = ("coast", "inland", "late"), ("pooled", "numpy", "local")
MAX_GAP = 0.01  # of R²
LIMIT_S = 600.0


def printed(daemon: LocalDaemon, word: str) -> str:
    """Wait for the script's line that begins with `word`, and return its rest."""
    deadline = time.monotonic() + LIMIT_S
    while daemon.is_running and time.monotonic() < deadline:
        for event in log_events(daemon.log_path, ("trainer_output",)):
            if event["line"].startswith(f"{word} "):
                return str(event["line"].split()[1])
        time.sleep(0.5)
    raise SwarmError(daemon.log_tail())


def scores(housing: Path, scale: str, seed: int) -> list[float]:
    """Return R² at the coast and inland. Raises `SwarmError` if the sites' pooled scales differ in a bit."""
    request = SwarmRequest(name="housing", task="script", settings={"rounds.interval_s": 0}, start_members=2)
    file = plan_swarm(request).founded_by("the first daemon", request).swarm
    with tempfile.TemporaryDirectory() as folder, LocalSwarm(Path(folder), file, 3, data=DataSettings()) as swarm:
        for site, daemon in zip(SITES, swarm.daemons, strict=True):
            daemon.script = ("python", str(SCRIPT), str(housing), site, scale, str(seed))
        late = swarm.daemons.pop()
        swarm.tell(late, (swarm.start(),))
        found = [float(printed(daemon, "r2")) for daemon in swarm.daemons]
        if scale == "pooled":
            swarm.daemons.append(late)
            late.start()
            if len({printed(daemon, "scale") for daemon in swarm.daemons}) > 1:
                raise SwarmError("the sites have different scales")
    return found


def main() -> int:
    """Print the table. The exit code is 1 if a gap exceeds `MAX_GAP`."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("housing", type=Path)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    given, gaps = parser.parse_args(), []
    print("| seed |", " | ".join(SCALES), "|")
    for seed in given.seeds:
        found = {scale: scores(given.housing, scale, seed) for scale in SCALES}
        print(f"| {seed} |", *(f"{coast:.3f}, {inland:.3f} |" for coast, inland in found.values()), flush=True)
        gaps += [abs(one - other) for one, other in zip(found["pooled"], found["numpy"], strict=True)]
    print(f"The largest gap to numpy is {max(gaps):.4f}. The late site has the same bits.")
    return int(not all(gap <= MAX_GAP for gap in gaps))  # NaN is a miss


if __name__ == "__main__":
    raise SystemExit(main())
