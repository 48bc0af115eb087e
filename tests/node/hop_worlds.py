"""The random worlds of `worlds.py` with enough devices for several hops, and with the default method.

    python -m tests.node.hop_worlds 100          play the seeds 0 .. 99
    python -m tests.node.hop_worlds --seed 17    play one

With nine devices, each failure takes the swarm to the complete graph and back. The rounds outlast the faults. Odd seeds
send changes in four bits, and half of these have groups of two. `tests.node.piece_worlds` sends the model in pieces.

Further invariant: all surviving devices end with the same mean. With changes, it has the same bits.
"""

import dataclasses
import random
import sys

import torch
from msgspec.structs import replace
from safetensors.torch import load_file

from aggregation.stages.momentum import LAST_MEAN
from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, RoundSettings
from peer.store.snapshots import STORE, SnapshotStore
from tests.node import worlds
from topology.registry import ComponentSpec

METHOD = MethodSettings(
    step=ComponentSpec("adam"), local_steps=1, site_weights="rows", round_momentum=0.7, squares_every=4, mean_rounds=8
)
WITH_CHANGES = replace(METHOD, codec=ComponentSpec("half"), changes=True)


def drawn(seed):
    rng, plan = random.Random(f"hops/{seed}"), worlds.drawn(seed)
    count = rng.choice((9, 9, 10, 12))
    rounds = RoundSettings(total=14, deadline_s=5.0, quorum=1.0, max_wait_s=60.0, start_members=count - 1)
    exchange = {"topology": "hops", "protocol": "rounds", "sampler": "static"}
    swarm = replace(plan.swarm, method=METHOD, rounds=rounds, **{key: ComponentSpec(exchange[key]) for key in exchange})
    if seed % 2:
        groups = ComponentSpec("hops", {"complete_up_to": 3, "group": 2}) if seed % 4 == 3 else swarm.topology
        swarm = replace(swarm, method=WITH_CHANGES, topology=groups)
    speeds = [rng.uniform(4.0, 8.0) for _ in range(count)]
    data = [DataSettings(how="iid", of=rng.choice((12, 60, 200)), index=index) for index in range(count)]
    return dataclasses.replace(plan, swarm=swarm, speeds=speeds, data=data)


def last_mean(device):
    newest = SnapshotStore(device.state / "snapshots", max_bytes=1 << 30).newest_intact("checkpoint")
    return load_file(newest.path)[STORE + LAST_MEAN]


async def play(plan, folder):
    survivors = await worlds.play(plan, folder)
    first, *others = (last_mean(device) for device in survivors)
    for mean in others:
        torch.testing.assert_close(mean, first, **({"rtol": 0, "atol": 0} if plan.swarm.method.changes else {}))
    return survivors


HOPS = worlds.Family("tests.node.hop_worlds", drawn, play)

if __name__ == "__main__":
    sys.exit(worlds.main(sys.argv[1:], HOPS))
