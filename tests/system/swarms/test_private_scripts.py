"""Whole daemons with private scripts, in virtual time."""

import dataclasses
import itertools
import os
import random
import secrets
import threading
import time
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import trio
from msgspec.structs import replace
from torch.utils.data import DataLoader, TensorDataset

from peer.config.swarm_file import MembershipSettings
from peer.node import member_search
from peer.script.making_private import private_steps
from peer.script.private import steps
from peer.store.privacy_ledger import NoisePlan, PrivacyLedger
from peer.train.private import budget
from tests.doubles import memory_transport
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import scripts_in_threads
from tests.node import script_worlds, worlds
from tests.node.script_worlds import _cut, _has_one_version, until
from tests.node.version_worlds import identity_of
from tests.train.script.private_sites import budget_in, independent_epsilon, private_swarm

EPOCHS, BATCH, EPSILON = 8, 20, 3.0
_script = threading.local()


@pytest.fixture(autouse=True)
def _seed_each_script(monkeypatch):
    monkeypatch.setattr(budget, "fresh_seed", lambda: f"{next(_script.seeds):07}/{_script.name}".encode())


@dataclass
class Site(script_worlds.Site):
    """`num_steps` counts the steps that have changed the model, in all processes."""

    extra: tuple[float, ...] = ()  # the values of further records
    num_steps: int = 0
    kills: set[int] = field(default_factory=set)  # after these steps
    is_dying: bool = False

    def main(self, process, clock):
        _script.seeds, _script.name = itertools.count(10_000 * self.num_lives), self.name
        process.pause(1.0)
        x = torch.randn(self.plan.rows[self.index], 3, generator=torch.Generator().manual_seed(self.index))
        x = torch.cat([x, torch.tensor(self.extra).view(-1, 1).expand(-1, 3)])
        y = x.sum(dim=1, keepdim=True)
        model = torch.nn.Linear(3, 1, bias=False)
        torch.nn.init.constant_(model.weight, 0.1)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
        place, loader = budget_in(self.state, self.plan.swarm), DataLoader(TensorDataset(x, y), BATCH)
        private = private_steps(model, optimizer, loader, place, epochs=EPOCHS, max_grad_norm=1, loss_reduction="sum")

        def score(model):
            """With extra records, it swings, so the site finds a flaw in the version."""
            return float(-(model(x) - y).square().mean()) * (1 + self.epoch % 2 if self.extra else 1)

        stated = {"test": score, "private": private, "higher_is_better": True}
        with process.join(model, len(x), score, keep=[optimizer], **stated) as swarm:
            for self.epoch in swarm.epochs(EPOCHS):
                for inputs, targets in swarm.batches(private.loader):
                    process.pause(0.05)
                    before, loss = model.weight.clone(), (model(inputs) - targets).square().sum()
                    loss.backward()
                    optimizer.step()
                    self.num_steps += not torch.equal(before, model.weight)
                    self.is_dying = self.num_steps in self.kills
                    while self.is_dying:
                        process.pause(0.1)
                    swarm.step(loss)
        self.last_model = model.weight.detach().clone()

    async def die_at_kills(self):
        while self.kills:
            await trio.sleep(0.1)
            if self.is_dying:
                self.kills.remove(self.num_steps)
                self.kill(3.0)
                self.is_dying = False


def played(rows, prepare, during=None, seed=0):
    """Return each site with its ledger and the status of the version."""

    async def play(plan, folder):
        network = MemoryNetwork(lambda one, other: plan.latency_s)
        sites = [Site(at, folder / str(at), plan, network, identity_of(seed, at)) for at in range(len(rows))]
        prepare(sites)
        with scripts_in_threads():
            async with trio.open_nursery() as nursery:
                for site in sites:
                    budget_in(site.state, plan.swarm)
                    nursery.start_soon(site.run)
                    nursery.start_soon(site.die_at_kills)
                if during is not None:
                    await during(sites)
                await until(lambda: _has_one_version(sites), sites)
                found = [(site, PrivacyLedger.read(site.state), site.versions.status()) for site in sites]
                nursery.cancel_scope.cancel()
        return found

    swarm = private_swarm(EPSILON, len(rows), **{"rounds.deadline_s": 1.0, "rounds.max_wait_s": 20.0})
    membership = MembershipSettings(founder=identity_of(seed, 0).peer_id)
    swarm = replace(swarm, seed=seed, membership=membership, rounds=replace(swarm.rounds, versions=True))
    plan = dataclasses.replace(script_worlds.plan_of(seed, rows, []), swarm=swarm)
    return worlds.played(plan, worlds.Family("", None, play))


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(12))
def test_kills_and_a_cut_stay_within_the_stated_epsilon(seed):
    rng = random.Random(seed)

    def prepare(sites):
        for site in sites[:2]:
            site.kills = set(rng.sample(range(1, 40), 2))

    async def cut(sites):
        begins_at, hit = rng.randint(1, 5), [rng.choice(sites)]
        await until(lambda: max(site.epoch for site in sites) >= begins_at, sites)
        _cut(sites[0].network, sites, hit, is_cut=True)
        await trio.sleep(rng.uniform(5, 40))
        _cut(sites[0].network, sites, hit, is_cut=False)

    found = played((300, 200, 120), prepare, cut, seed)
    for site, ledger, status in found:
        assert 0 < site.num_steps <= ledger.steps <= ledger.plan.max_steps
        stated = {one.peer: one.epsilon for one in status.current.sites}[site.identity.peer_id]
        assert independent_epsilon(ledger.plan, site.num_steps) <= stated + 1e-9
        assert stated <= EPSILON
        assert "Spent ε: " in status.in_words()
        assert status.in_words().count(" at most 3") == sum(not one.has_signed for one in status.current.sites)
        assert torch.allclose(site.last_model, torch.ones(1, 3), atol=0.5)
    assert any(site.num_lives > 1 for site, _, _ in found)


def sent_bytes(monkeypatch, extra):
    """Return all that the first site sends, if it has these `extra` records. Its noisy count is held equal."""
    sent, send_all = defaultdict(bytearray), memory_transport.MemoryStream.send_all

    async def record(stream, data):
        if worlds.running.get().index == 0:
            sent[stream] += data
        await send_all(stream, data)

    def prepare(sites):
        sites[0].extra = extra
        sites[0].state.mkdir(parents=True)
        PrivacyLedger(NoisePlan(200, 0.15, 0.1, 2.0, 80)).write(sites[0].state)

    with monkeypatch.context() as patch:
        chance = random.Random(0)
        patch.setattr(memory_transport.MemoryStream, "send_all", record)
        patch.setattr(time, "time", lambda: 1.8e9)
        patch.setattr(os, "urandom", chance.randbytes)
        patch.setattr(secrets, "token_bytes", chance.randbytes)
        patch.setattr(secrets, "randbelow", chance.randrange)
        patch.setattr(member_search, "random", SimpleNamespace(Random=partial(random.Random, 0)))
        played((200, 100), prepare)
    return list(map(bytes, sent.values()))


@pytest.mark.parametrize("value", [1e6, float("nan")])
def test_one_record_changes_only_the_gradients(monkeypatch, value):
    """The record changes the count, the losses and the scores. Without its gradient, no byte may change."""
    real = steps.clipped_sums

    def without_its_gradient(parts, clip):
        return real([one.where(one.abs() < 1e6, 0.0) for one in parts], clip)

    if value == 1e6:  # the gradient of NaN counts as zero anyway
        monkeypatch.setattr(steps, "clipped_sums", without_its_gradient)
    plain = sent_bytes(monkeypatch, ())
    assert sum(map(len, plain)) > 5_000
    assert sent_bytes(monkeypatch, (value,)) == plain
