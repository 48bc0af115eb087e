"""A site that only measures, beside scripts in virtual time."""

import pytest
import torch
import trio

from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import scripts_in_threads
from tests.node import measuring_worlds, worlds
from tests.node.script_worlds import _has_one_version, until
from tests.node.version_worlds import identity_of


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", range(1, 25))
def test_a_measuring_site_changes_no_bit_and_delays_no_round(seed):
    worlds.play_seed(seed, measuring_worlds.WITH_MEASURING)


class Stream(measuring_worlds.Site):
    """It has 20 rows, but joins with the samples of its plan."""

    num_steps = 0

    def main(self, process, clock):
        process.pause(1.0)
        model = torch.nn.Linear(measuring_worlds.WIDTH, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
        x, y = self.data(20)
        with process.join(model, self.plan.rows[self.index], keep=[optimizer]) as swarm:
            for _ in swarm.range(60):
                process.pause(0.1)
                optimizer.zero_grad()
                loss = (model(x).flatten() - y).square().mean()
                loss.backward()
                optimizer.step()
                swarm.step(loss)
                self.num_steps += 1
        self.last_model = model.weight.detach().clone()


def steps_of_streams(samples, *, restarts=False, **settings):
    """Each site starts a minute after the one before it."""

    async def play(plan, folder):
        network = MemoryNetwork(lambda one, other: plan.latency_s)
        sites = [Stream(at, folder / str(at), plan, network, identity_of(1, at)) for at in range(len(samples))]
        with scripts_in_threads():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sites[0].run)
                for site in sites[1:]:
                    await trio.sleep(60)
                    nursery.start_soon(site.run)
                if restarts:
                    await until(lambda: sites[-1].num_steps > 20, sites)
                    sites[-1].scope.cancel()
                await until(lambda: _has_one_version(sites), sites)
                nursery.cancel_scope.cancel()
        assert all(site.last_model.any() for site in sites)
        return [site.num_steps for site in sites]

    return worlds.played(measuring_worlds.plan_of(1, samples, None, **settings), worlds.Family("", None, play))


@pytest.mark.parametrize("num_sites", [1, 2])
def test_scripts_without_samples_train_if_no_site_has_any(num_sites):
    assert steps_of_streams((0,) * num_sites) == [60] * num_sites


def test_a_stream_goes_on_training_after_a_restart():
    assert min(steps_of_streams((0, 0), restarts=True)) > 30


@pytest.mark.parametrize("samples", [(0, 20), (20, 0)])
def test_a_script_without_samples_measures_beside_a_site_with_samples(samples):
    assert steps_of_streams(samples) == [60 * bool(one) for one in samples]
