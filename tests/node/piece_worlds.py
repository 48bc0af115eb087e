"""The random worlds of `worlds.py`, in which the model leaves in pieces while the local steps go on.

    python -m tests.node.piece_worlds 100          play the seeds 0 .. 99
    python -m tests.node.piece_worlds --seed 17    play one

Besides the drawn faults, one device joins late. The rounds outlast all of that.

Further invariant: all surviving devices end with the same model, to the last bit.
"""

import dataclasses
import random
import sys

import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import RoundSettings
from peer.store.snapshots import STORE, SnapshotStore
from tests.node import hop_worlds, worlds
from topology.registry import ComponentSpec

METHOD = replace(hop_worlds.WITH_CHANGES, pieces=True, local_steps=4, mean_rounds=1, mean_of_two=True)
PAIRS = ComponentSpec("hops", {"complete_up_to": 3, "group": 2})


def drawn(seed):
    rng, plan = random.Random(f"pieces/{seed}"), worlds.drawn(seed)
    count = max(len(plan.speeds), 1 + max(max(one.device, one.other) for one in plan.faults))
    rounds = RoundSettings(total=60, deadline_s=5.0, quorum=1.0, max_wait_s=60.0, start_members=count - 2)
    exchange = {"topology": PAIRS, "protocol": ComponentSpec("rounds"), "sampler": ComponentSpec("static")}
    swarm = replace(plan.swarm, method=METHOD, rounds=rounds, **exchange)
    late = worlds.Fault(0.5, "kill", rng.randrange(count), for_s=rng.uniform(10.0, 40.0))
    speeds = [rng.uniform(1.0, 2.0) for _ in range(count)]
    data = [DataSettings(how="iid", of=rng.choice((12, 60, 200)), index=index) for index in range(count)]
    return dataclasses.replace(plan, swarm=swarm, speeds=speeds, data=data, faults=[late, *plan.faults])


def last_model(device):
    newest = SnapshotStore(device.state / "snapshots", max_bytes=1 << 30).newest_intact("checkpoint")
    return load_file(newest.path)[f"{STORE}x"]


async def play(plan, folder):
    survivors = await worlds.play(plan, folder)
    first, *others = (last_model(device) for device in survivors)
    for model in others:
        torch.testing.assert_close(model, first, rtol=0, atol=0)
    return survivors


PIECES = worlds.Family("tests.node.piece_worlds", drawn, play)

if __name__ == "__main__":
    sys.exit(worlds.main(sys.argv[1:], PIECES))
