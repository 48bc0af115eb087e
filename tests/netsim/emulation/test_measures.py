"""Which checkpoint of a real daemon counts for which row. The checkpoints are made here, with known models."""

from types import SimpleNamespace

import msgspec
import pytest
import safetensors.torch
import torch

from netsim.emulation.graphs import LiveGraph
from netsim.emulation.measures import LiveRecorder, StoredModels
from netsim.emulation.population import LivePopulation
from netsim.emulation.stage import LivePeer
from netsim.virtual.cohorts.build import cohort_of
from netsim.virtual.event_queue import EventQueue
from peer.store.snapshots import MIXED, SnapshotHeader
from tests.netsim.virtual.test_run import Rows
from tests.netsim.virtual.worlds import scenario


class Swarm:
    """Three devices. A model's accuracy is its first entry."""

    def __init__(self, folder, **measure):
        population = LivePopulation(scenario(3, measure=measure), 1)
        cohort = cohort_of(population.scenario, population.roles, seed=1, swarm=b"")
        cohort.scores = lambda x, peers=None: x[:, :1].double()
        self._width, self._count, self.rows = cohort.space.width, 0, Rows()
        self.rows.part = folder
        self.devices = [
            LivePeer(SimpleNamespace(index=peer, folder=folder / str(peer), log_path=folder / f"{peer}.log"))
            for peer in range(3)
        ]
        for device in self.devices:
            device.models.mkdir(parents=True)
            device.is_wanted = device.is_online = True
        models = StoredModels(population.scenario, cohort, [one.models for one in self.devices], population.names)
        graph = LiveGraph(population, [], EventQueue())
        self.measures = LiveRecorder(population, self.devices, graph, models, self.rows)

    def save(self, peer, round, mixed, trained=None):
        self._count += 1
        path = self.devices[peer].models / f"checkpoint-{self._count:010d}.json"
        values = {"store.x": mixed} if trained is None else {"store.x": trained, MIXED: mixed}
        tensors = {name: torch.full((1, self._width), value) for name, value in values.items()}
        safetensors.torch.save_file(tensors, path.with_suffix(".safetensors"))
        hashes = dict.fromkeys(("sha256", "swarm", "space"), "0" * 64)
        header = SnapshotHeader(
            kind="checkpoint", round=round, steps=0, size_bytes=1, trained=trained is not None, **hashes
        )
        path.write_bytes(msgspec.json.encode(header))


def test_a_round_waits_for_the_slow_peer_and_ignores_later_models_of_the_fast_one(tmp_path):
    swarm = Swarm(tmp_path, every_rounds=2, trained=True)
    for peer, round, accuracy in [(0, 2, 0.5), (0, 3, 0.9), (1, 2, 0.25), (2, 1, 0.1)]:
        swarm.save(peer, round, accuracy)
        line = {"event": "round", "round": round - 1, "accuracy_local": accuracy / 2}
        with swarm.devices[peer].daemon.log_path.open("ab") as log:
            log.write(msgspec.json.encode(line) + b"\n")
    swarm.measures.look(5.0, 2)
    assert not swarm.rows.totals
    swarm.save(2, 2, 0.75)
    swarm.measures.look(6.0, 2)
    (row,) = swarm.rows.totals
    assert (row.at_s, row.round_median, row.accuracy_mean, row.accuracy_merged) == (5.0, 2, 0.5, 0.5)
    assert row.accuracy_trained == (0.25 + 0.125) / 2
    assert swarm.rows.columns[0]["accuracy"] == [0.5, 0.25, 0.75]


def test_the_last_row_has_the_mixed_models_and_rounds_of_stopped_daemons(tmp_path):
    swarm = Swarm(tmp_path, every_s=100.0)
    for peer in range(3):
        swarm.save(peer, 3, 0.5)
        swarm.save(peer, 4, 0.75, trained=0.125)
    swarm.measures.finish(9.0)
    (row,) = swarm.rows.totals
    assert (row.round_min, row.node_rounds) == (4, 12)
    assert row.accuracy_mean == pytest.approx(0.75)


def test_a_starting_daemon_is_offline_and_each_row_has_the_round_of_its_model(tmp_path):
    swarm = Swarm(tmp_path, every_s=1.0)
    for peer, round, accuracy in [(0, 4, 0.75), (1, 1, 0.25), (2, 1, 0.0)]:
        swarm.save(peer, round, accuracy)
    for device, round in zip(swarm.devices, (4, 4, 1), strict=True):
        device.round = round
    swarm.devices[2].is_online = False
    swarm.measures.measure(5.0)
    (row,), (columns,) = swarm.rows.totals, swarm.rows.columns
    assert (row.num_alive, row.accuracy_mean) == (2, 0.5)
    assert (columns["alive"], columns["round"]) == ([True, True, False], [4, 1, 1])
