"""Models in batches: when and in how many pieces the work is done makes no difference, and it is the daemon's work."""

import numpy as np
import pytest
import torch

from netsim.scenario.reading import swarm_of
from netsim.virtual.models import rounds as planned
from netsim.virtual.run import learning_of
from netsim.virtual.world import World
from peer.core.rounds.snapshots import KEPT
from tests.netsim.conformance.drivers import Setting, Trainers
from tests.netsim.virtual.worlds import event, scenario

METHOD = {"local_steps": 2, "batch_size": 8, "step": {"name": "sgd", "lr": 0.1, "momentum": 0.5}}
LOOSE = {"latency_s": {"name": "uniform", "low": 0.01, "high": 0.3}}


def made(count=7, *, threads=1, seed=1, **tables):
    tables.setdefault("method", METHOD)
    tables.setdefault("links", LOOSE)
    tables.setdefault("topology", {"family": {"name": "regular", "degree": 4}})
    tables.setdefault("rounds", {"total": 4, "quorum": 0.75})
    tables["world"] = {"spread": 0.5, "backend": "torch", **tables.get("world", {})}
    return World(scenario(count, **tables), seed, lambda world: learning_of(world, threads))


def play(*arguments, **options):
    world = made(*arguments, **options)
    world.play()
    return world


def play_both(one, folder):
    """Play a scenario with models in batches, and with one of the daemon's trainers for each peer."""
    setting = Setting(one, swarm_of(one), [1.0] * one.peers.count, folder)
    identities = {identity.peer_id: identity.public_key for identity in setting.identities}
    batched = World(one, 1, lambda world: learning_of(world, 1), identities=identities)
    single = World(one, 1, lambda world: Trainers(setting, world), identities=identities)
    batched.play()
    single.play()
    return batched, single


def digest(world):
    return world.learning.digest(range(len(world.names)))


def test_when_the_work_is_done_makes_no_difference(monkeypatch):
    late = digest(play())
    monkeypatch.setattr(planned, "MIN_WINDOW", 1)
    assert digest(play()) == late


def test_looking_in_between_makes_no_difference():
    quiet, looked = play(), made()
    for at_s in np.arange(0.1, 3.0, 0.1).tolist():
        looked.queue.at(at_s, lambda: looked.learning.accuracy(range(7)))
    looked.play()
    assert digest(looked) == digest(quiet)


def test_threads_make_no_difference():
    assert digest(play(threads=1)) == digest(play(threads=3))


def test_another_seed_does():
    assert digest(play(seed=1)) != digest(play(seed=2))


@pytest.mark.parametrize(
    ("mixer", "noise"), [({"name": "linear"}, 0.5), ({"name": "median"}, 0.0), ({"name": "nna", "f": 1}, 0.0)]
)
def test_it_is_what_the_daemons_trainers_do(mixer, noise, tmp_path):
    """The same shells over one trainer per peer: the same models, but for the rounding of batched products."""
    # the trainer splits the data by a seed of its own, so here everybody has all of it
    rounds, privacy = {"total": 4, "quorum": 1.0}, {"noise": noise, "clip": 0.1}
    one = scenario(5, method={**METHOD, "mixer": mixer}, links=LOOSE, rounds=rounds, seeds=[1], privacy=privacy)
    batched, single = play_both(one, tmp_path)
    ours = batched.learning.models(range(5))
    theirs = torch.stack([trainer.learner.x for trainer in single.learning._trainers])
    assert torch.allclose(ours, theirs, rtol=1e-4, atol=1e-5)
    assert not torch.equal(ours[0], ours[1])


def test_local_steps_while_models_travel_are_those_of_the_daemons_trainers(tmp_path):
    rounds, protocol = {"total": 4, "quorum": 1.0}, {"name": "rounds", "overlap": 0.5}
    one = scenario(5, method=METHOD, links=LOOSE, rounds=rounds, seeds=[1], protocol=protocol)
    batched, single = play_both(one, tmp_path)
    theirs = torch.stack([trainer.learner.x for trainer in single.learning._trainers])
    assert torch.allclose(batched.learning.models(range(5)), theirs, rtol=1e-4, atol=1e-5)


def test_peers_without_data_need_no_more_memory_with_each_round():
    peers = {"classes": [{"name": "relays", "share": 0.5, "holds_data": False}]}
    protocol = {"name": "rounds", "overlap": 0.5}
    held = []
    for total in (3, 12):
        learning = play(6, rounds={"total": total}, peers=peers, protocol=protocol).learning
        learning.compute()
        held.append(learning._rows.num_held)
    assert held[1] == held[0]


def test_rounds_take_as_long_as_training_or_travel():
    """1.5 s of travel and 1 s of local steps: not 2.5 s a round."""
    wide = {"latency_s": {"name": "constant", "value": 0.5}}
    worlds = [
        play(
            4,
            links=wide,
            rounds={"total": 5, "quorum": 1.0},
            world={"step_s": {"name": "constant", "value": 0.5}, "spread": 0.0},
            protocol={"name": "rounds", "overlap": overlap},
        )
        for overlap in (0.0, 0.5)
    ]
    waits, overlaps = (world.queue.now for world in worlds)
    assert waits == pytest.approx(5 * 2.5, rel=0.05)
    assert overlaps == pytest.approx(1.0 + 5 * 1.5, rel=0.05)


def test_rounds_grow_as_in_the_daemons_trainers(tmp_path):
    """With the learning rate, for each peer alike; the clock says when, the trainers how many steps."""
    step = {"name": "sgd", "lr": 0.1, "decay": 0.5}
    grows = {**METHOD, "step": step, "step_count": {"name": "qsr", "a": 0.1, "most": 7}}
    one = scenario(4, method=grows, links=LOOSE, rounds={"total": 4, "quorum": 1.0}, seeds=[1])
    batched, single = play_both(one, tmp_path)
    theirs = torch.stack([trainer.learner.x for trainer in single.learning._trainers])
    assert torch.allclose(batched.learning.models(range(4)), theirs, rtol=1e-4, atol=1e-5)
    assert [peer.steps_done for peer in batched.protocol.peers] == [2 + 4 + 7 + 7] * 4


def test_bounds_of_local_steps_hold_whatever_the_backend_would_be():
    """The plain C player has no such rule, so the batched models take over."""
    for bounds, steps in (({"most": 1}, 1), ({"least": 5}, 5), ({"least": 1}, 2)):
        world = made(5, method={**METHOD, "step_count": {"name": "between", **bounds}}, world={"backend": "auto"})
        world.play()
        assert [peer.steps_done for peer in world.protocol.peers] == [4 * steps] * 5


def test_all_are_ready_at_once_when_each_does_what_its_speed_allows():
    method = {**METHOD, "local_steps": 12, "step_count": {"name": "dylu", "round_s": 0.6}}
    world = made(5, method=method, world={"spread": 0.8, "step_s": {"name": "constant", "value": 0.05}})
    world.play()
    speeds = world.population.speed
    assert max(speeds) > 1.5 * min(speeds)
    wanted = [1 + 3 * min(12, int(0.6 * speed / 0.05 + 1e-9)) for speed in speeds]
    assert [peer.steps_done for peer in world.protocol.peers] == wanted


CODECS = {
    "a byte an entry": {"name": "block-quant"},
    "stochastic": {"name": "block-quant", "rounding": "stochastic"},
    "two bytes": {"name": "identity", "dtype": "bfloat16"},
    "the largest changes": {"name": "top-k", "ratio": 0.2},
    "at random": {"name": "random-k", "ratio": 0.2},
}


@pytest.mark.parametrize(
    ("codec", "mixer"),
    [
        ("a byte an entry", "coverage-mean"),
        ("stochastic", "linear"),
        ("two bytes", "linear"),
        ("the largest changes", "linear"),
        ("at random", "coverage-mean"),
    ],
)
def test_with_a_codec_it_is_what_the_daemons_trainers_do_too(codec, mixer, tmp_path):
    """Messages are what trainers write to files and read from them; sizes on the wire are those of the files."""
    method = {**METHOD, "codec": CODECS[codec], "mixer": {"name": mixer}}
    one = scenario(4, method=method, links=LOOSE, rounds={"total": 3, "quorum": 1.0}, seeds=[1])
    batched, single = play_both(one, tmp_path)
    assert batched.learning.model_bytes == single.learning.model_bytes
    assert batched.learning.num_refused == 0
    assert not any(name.startswith("fault_") for name in single.all_counters())
    ours = batched.learning.models(range(4))
    theirs = torch.stack([trainer.learner.x for trainer in single.learning._trainers])
    # the last bit of a batched product may, once in a while, round an entry to the next level, or choose another one
    assert float(((ours - theirs).abs() > 1e-5).double().mean()) < 2e-3
    assert not torch.equal(ours[0], ours[1])


CHOCO = {**METHOD, "algorithm": {"name": "choco", "codec": {"name": "top-k", "ratio": 0.1}}}


@pytest.mark.parametrize(
    ("name", "wrapper", "kept"),
    [
        ("choco", "hat", ["hat.x"]),
        ("choco", "econtrol", ["econtrol.x", "econtrol.e.x"]),
        ("beer", "hat", ["hat.x", "gradient-tracking.y"]),
    ],
)
def test_public_copies_are_those_of_the_daemons_trainers(name, wrapper, kept, tmp_path):
    method = {**CHOCO, "algorithm": {**CHOCO["algorithm"], "name": name, "wrapper": {"name": wrapper}}}
    rounds = {"total": 4, "quorum": 1.0}
    one = scenario(4, method=method, links=LOOSE, rounds=rounds, world={"backend": "torch"}, seeds=[1])
    batched, single = play_both(one, tmp_path)
    trainers = single.learning._trainers
    for name in ("x", *kept):
        theirs = [trainer.learner.state.store[name][0] for trainer in trainers]
        ours = batched.learning.models(range(4)) if name == "x" else batched.learning._state[name]
        assert float(((ours - torch.stack(theirs)).abs() > 1e-5).double().mean()) < 2e-3
    assert batched.learning.difference_bytes == trainers[0].snapshot().difference.size_bytes


SEVERAL = {
    "votes, and models now and then": {
        "algorithm": {"name": "distributed-lion", "model_every": 3},
        "mixer": {"name": "sign-vote"},
        "step": {"name": "sgd", "lr": 0.01},
    },
    "rounded changes, in two exchanges a round": {"algorithm": {"name": "vra-dgt"}, "gossip_steps": 2},
    "entries of everybody": {
        "algorithm": {"name": "one-byte-zo", "model_every": 3},
        "step": {"name": "zeroth-order"},
    },
    "what models say of public samples": {"algorithm": {"name": "knfu", "samples": 300, "classes": 10}},
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("method", SEVERAL.values(), ids=SEVERAL)
def test_messages_of_several_channels_are_those_of_the_daemons_trainers(method, tmp_path):
    one = scenario(4, method=METHOD | method, links=LOOSE, rounds={"total": 4, "quorum": 1.0}, seeds=[1])
    batched, single = play_both(one, tmp_path)
    assert batched.learning.num_refused == 0
    assert batched.wire.bytes_out == single.wire.bytes_out
    ours = batched.learning.models(range(4))
    theirs = torch.stack([trainer.learner.x for trainer in single.learning._trainers])
    moved = (ours - batched.learning._cohort.first_models(batched.names)).norm()
    # an entry whose momentum is about 0 votes by rounding, a slope between two codes is rounded to either
    assert (ours - theirs).norm() < 0.1 * moved


@pytest.mark.parametrize("gossip_steps", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_dilocox_adapts_its_packets_and_steps_as_the_daemons_trainers_do(gossip_steps, tmp_path):
    algorithm = {"name": "dilocox", "rank": 4, "window": 1, "energy": 0.2}
    method = METHOD | {"algorithm": algorithm, "local_steps": 4, "gossip_steps": gossip_steps}
    late = {"name": "rounds", "overlap": 1.0}
    one = scenario(3, method=method, protocol=late, links=LOOSE, rounds={"total": 4, "quorum": 1.0}, seeds=[1])
    batched, single = play_both(one, tmp_path)
    sizes = {manifest.round: manifest.size_bytes for manifest in single.learning._manifests.values()}
    assert sizes[2 * gossip_steps] < 0.8 * sizes[0]
    assert batched.wire.bytes_out == single.wire.bytes_out
    steps = [trainer.learner.state.steps for trainer in single.learning._trainers]
    assert steps == [peer.steps_done for peer in batched.protocol.peers] == [4 + 4 + 2 + 2] * 3


def test_differences_cost_a_fraction_of_models_and_a_crash_a_few_whole_ones():
    options = {"links": {"latency_s": {"name": "constant", "value": 0.05}}, "rounds": {"total": 20, "quorum": 1.0}}
    plain, calm = play(5, **options), play(5, method=CHOCO, **options)
    crash = event(7.0, name="crash", who={"name": "random", "count": 1}, for_s=1.0)
    crashed = play(5, method=CHOCO, timeline=[crash], **options)
    assert calm.all_counters()["copies_fetched"] == 0
    assert sum(calm.wire.bytes_out) < 0.2 * sum(plain.wire.bytes_out)
    assert 0 < crashed.all_counters()["copies_fetched"] <= 12
    assert sum(crashed.wire.bytes_out) < 0.3 * sum(plain.wire.bytes_out)
    assert not any(name.startswith("fault_") for name in crashed.all_counters())


def test_with_public_copies_it_makes_no_difference_when_the_work_is_done(monkeypatch):
    late = digest(play(method=CHOCO))
    monkeypatch.setattr(planned, "MIN_WINDOW", 1)
    assert digest(play(method=CHOCO)) == late


def test_a_codec_makes_a_difference():
    plain = play(5)
    for codec in CODECS.values():
        coded = play(5, method={**METHOD, "codec": codec})
        assert coded.learning.model_bytes < plain.learning.model_bytes
        assert not torch.equal(coded.learning.models(range(5)), plain.learning.models(range(5)))
        assert torch.allclose(coded.learning.models(range(5)), plain.learning.models(range(5)), atol=0.3)


def test_with_a_codec_it_makes_no_difference_when_the_work_is_done(monkeypatch):
    method = {**METHOD, "codec": {"name": "top-k", "ratio": 0.1}}
    late = digest(play(method=method))
    monkeypatch.setattr(planned, "MIN_WINDOW", 1)
    assert digest(play(method=method)) == late


def test_a_peer_that_crashed_does_its_steps_again_to_the_bit():
    """Killed between publishing and mixing, it publishes the same once more; the others are where they would be."""
    crashed = play(5, rounds={"total": 3, "quorum": 1.0}, links={"latency_s": {"name": "constant", "value": 0.2}},
                   world={"spread": 0.0}, topology={"family": {"name": "complete"}},
                   timeline=[event(0.25, name="crash", who={"name": "random", "count": 5}, for_s=1.0)])  # fmt: skip
    calm = play(5, rounds={"total": 3, "quorum": 1.0}, links={"latency_s": {"name": "constant", "value": 0.2}},
                world={"spread": 0.0}, topology={"family": {"name": "complete"}})  # fmt: skip
    assert crashed.counters["crashes"] == 5
    assert torch.allclose(crashed.learning.models(range(5)), calm.learning.models(range(5)), rtol=1e-5, atol=1e-6)


def test_rows_are_those_of_models_and_snapshots():
    world = play(20, rounds={"total": 6, "quorum": 1.0})
    world.learning.compute()
    assert 20 <= world.learning._rows.num_held <= (1 + KEPT) * 20
    assert world.learning.state_bytes >= 20 * 4810 * 4


def test_models_of_attackers_are_looked_at_before_they_are_mixed():
    world = play(
        8,
        topology={"family": {"name": "complete"}},
        attack={"attack": {"name": "not-finite"}, "who": {"name": "random", "count": 2}},
    )
    assert world.all_counters()["fault_not_finite"] >= 10  # each honest peer catches both
    honest = [peer for peer in range(8) if peer not in world.population.attackers]
    assert bool(world.learning.models(honest).isfinite().all())
    bad = world.population.attackers[0]
    assert not any(bad in world.wire.links[peer] for peer in honest)


def test_an_attack_moves_what_averaging_gives_and_a_robust_rule_less():
    def distance(mixer, attacks):
        attack = {"attack": {"name": "sign-flip"}, "who": {"name": "random", "count": 2}} if attacks else {}
        method = {**METHOD, "local_steps": 10, "mixer": mixer}
        world = play(
            9,
            topology={"family": {"name": "complete"}},
            rounds={"total": 6, "quorum": 1.0},
            attack=attack,
            method=method,
        )
        honest = [peer for peer in range(9) if peer not in world.population.attackers]
        return world.learning.accuracy(honest).mean()

    attacked = distance({"name": "linear"}, attacks=True)
    assert attacked < distance({"name": "linear"}, attacks=False) - 0.1
    assert distance({"name": "nna", "f": 2}, attacks=True) > attacked + 0.1


def test_nothing_of_a_world_is_left_for_the_next_in_its_process():
    """A worker plays run after run; what a message weighs is learned anew by each world."""
    first = play()
    assert first.wire._sizes
    assert not made().wire._sizes


def test_a_robust_rule_does_not_mix_while_too_few_are_there():
    """Of five peers three crash for a while: with f = 1 the other two keep their own models until somebody is back."""
    method = {**METHOD, "mixer": {"name": "nna", "f": 1}}
    crash = event(1.0, name="crash", who={"name": "random", "count": 3}, for_s=10.0)
    calm, shaken = (
        play(5, method=method, rounds={"total": 12, "quorum": 1.0, "deadline_s": 2.0}, timeline=timeline)
        for timeline in ([], [crash])
    )
    assert digest(calm) != digest(shaken)  # and now all work is done
    assert "mixings_refused" not in calm.all_counters()
    assert shaken.all_counters()["mixings_refused"] >= 4
