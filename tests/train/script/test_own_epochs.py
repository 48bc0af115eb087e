"""Loops whose epochs are no passes over their rows, at sites of unequal size. They have no models and no daemons."""

import random
from types import SimpleNamespace

import pytest

from aggregation.param_space import ParamSpace, Segment
from aggregation.sites import SiteRule
from aggregation.stages.pieces import Turns
from peer.core.run.position import Directions, typical_epoch
from peer.script.following import Following
from peer.script.round_length import RoundLength
from peer.script.script import Script
from peer.script.session import ScriptSession
from peer.script.state import LoopState
from tests.core.run.test_loops import swarm_position
from tests.train.script.test_position import METHOD
from topology.registry import ComponentSpec

EPOCHS, LONGEST_ROUND, RULE = 20, 6, SiteRule("mix")
SPACE = ParamSpace([Segment(f"w{number}", 4096 * number, (4096,), "weight") for number in range(2)])


def plain(swarm, steps):
    for epoch in swarm.epochs(EPOCHS):
        for _ in range(steps):
            yield epoch


def with_batches(swarm, steps):
    for epoch in swarm.epochs(EPOCHS):
        for _ in swarm.batches(range(steps)):
            yield epoch


def accumulating(swarm, steps):
    for epoch in swarm.epochs(EPOCHS):
        for batch in swarm.batches(range(3 * steps)):
            if batch % 3 == 2:
                yield epoch


def stating(swarm, steps):
    """Moves as Lightning's callback does."""
    for step in range(swarm.skip_missed(steps, turns=EPOCHS), EPOCHS * steps):
        yield step // steps


def leaving_a_phase(swarm, steps):
    for epoch in swarm.epochs(1000):
        for _ in range(steps):
            yield epoch
        if epoch == 4:
            break
    for epoch in swarm.epochs(EPOCHS - 5):
        for _ in range(steps):
            yield 5 + epoch


LOOPS = [plain, with_batches, accumulating, stating]


class Site:
    """Does with its cores what `ScriptSteps` does. A step has one row, and an epoch has `steps`."""

    def __init__(self, loop, rows, steps, **settings):
        self.loop, self.rows, self.steps, self.settings = loop, rows, steps, settings
        self.post, self.weighting, self.has_ended = None, None, False
        self.rounds = {}  # the epoch of each step
        self.stretches = []
        self.start()

    def start(self, saved=None):
        self.state = LoopState()
        if saved:
            self.state.load(saved)
        self.learner = SimpleNamespace(
            config=SimpleNamespace(
                **METHOD | {"protocol": "rounds", "total_rounds": 0} | self.settings, task=ComponentSpec("script")
            ),
            method=SimpleNamespace(step_count=SimpleNamespace(steps=lambda usual, *_: min(usual, LONGEST_ROUND))),
            turns=Turns(SPACE, has_pieces=self.settings.get("pieces", False)),
            state=SimpleNamespace(trained=False),
            clock=lambda: 0.0,
            on_notice=lambda *_: None,
        )
        stated = {"epoch_steps": self.steps, "by_epochs": True} if self.loop is stating else {}
        counter = SimpleNamespace(stop=lambda: SimpleNamespace(samples=1, batches=1))
        self.length = RoundLength(self.learner, Script(None, self.rows, batch_size=1, **stated), counter)
        process = SimpleNamespace(state=self.state, guide=lambda given: setattr(self.state.cursor, "guidance", given))
        self.following = Following(self.learner, process, self.length, SimpleNamespace(summary=None))
        self.following.on_post = lambda post: setattr(self, "post", post)
        self.swarm = ScriptSession(self.state)
        self.epochs = self.loop(self.swarm, self.steps)

    def train(self, round, directions):
        self.learner.site, self.learner.round, self.following.directions = self.weighting, round, directions
        self.length.begin()
        self.following.begin(round)
        if self.following.needs_restart:
            self.start(self.state.dump())
            self.train(round, directions)
            return
        for number, epoch in enumerate(self.epochs, start=1):
            self.rounds.setdefault(round, []).append(epoch)
            self.swarm.step()
            self.length.count()
            self.following.note_step(is_first=number == 1)
            if number >= self.length.steps_of_turn:
                self.stretches.append(self.length.stretch)
                return
        self.has_ended = True
        self.following.note_end()

    @property
    def taken(self):
        return [epoch for epochs in self.rounds.values() for epoch in epochs]


def play(sites, *, delay=1, is_absent=lambda _site, _round: False):
    """Train until all loops have ended. A post arrives after `delay` rounds."""
    sizes, posts = RULE.sizes(site.rows for site in sites), [{}] * delay
    while not all(site.has_ended for site in sites):
        round, known = len(posts) - delay, posts[-delay]
        absent = [site for site in sites if is_absent(site, round)]
        for site in sites:
            site.weighting = RULE.weighting(site.rows, sizes, is_complete=True)
            if not (site.has_ended or site in absent):
                typical = typical_epoch(filter(None, (known | {site: site.post}).values()))
                online = (post for one, post in known.items() if one is not site and one not in absent)
                site.train(round, Directions(swarm_position(online), typical_epoch=typical))
        posts.append({site: site.post for site in sites if site.post})


def spread_of_ends(sites):
    return max(max(site.rounds) for site in sites) - min(max(site.rounds) for site in sites)


SIZES = {  # the rows and the steps of an epoch at each site
    "a pass only at the small site": [(40, 5), (5, 5)],
    "longer than each pass": [(6, 14), (2, 14)],
    "between the passes": [(80, 12), (20, 12), (4, 12)],
    "much shorter than each pass": [(2000, 4), (200, 4)],
    "a limit that the small site does not reach": [(100, 18), (6, 6)],
    "half a pass": [(36, 18), (12, 6)],
    "two passes": [(9, 18), (3, 6)],
}


@pytest.mark.parametrize("loop", [*LOOPS, leaving_a_phase])
@pytest.mark.parametrize("sizes", SIZES)
def test_the_loops_take_all_steps_and_end_together_with_a_mix_after_each_epoch(loop, sizes):
    sites = [Site(loop, *size) for size in SIZES[sizes]]
    play(sites, delay=4)
    assert spread_of_ends(sites) == 0
    for site in sites:
        assert site.taken == [epoch for epoch in range(EPOCHS) for _ in range(site.steps)]
        late = [epochs for epochs in site.rounds.values() if epochs[0] > EPOCHS // 2]
        assert all(epochs[0] == epochs[-1] and 2 <= len(epochs) <= LONGEST_ROUND for epochs in late)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("setting", [{"local_steps": 7}, {"total_rounds": 1000}])
def test_they_also_end_together_if_a_setting_gives_the_length_of_a_round(loop, setting):
    sites = [Site(loop, *size, **setting) for size in SIZES["between the passes"]]
    play(sites)
    assert spread_of_ends(sites) <= 1


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize(("small_steps", "stretch"), [(6, 1.0), (3, 5 / 3)])
def test_a_small_site_scales_its_progress_only_for_the_steps_that_it_lacks(loop, small_steps, stretch):
    large, small = sites = [Site(loop, 100, 6), Site(loop, small_steps, small_steps)]
    play(sites)
    assert (set(large.stretches), set(small.stretches[4:])) == ({1.0}, {stretch})


@pytest.mark.quick_cases(6)
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("sizes", SIZES)
def test_sites_that_start_late_sleep_or_restart_end_with_the_others(loop, sizes):
    for seed in (1, 2):
        rng = random.Random(seed)
        sites = [Site(loop, *size) for size in SIZES[sizes]]
        faulty, first = sites[seed % 2], rng.choice([0, 1, 2, 8])
        gap = range(first, first + rng.randint(1, 6))

        def is_absent(site, round, faulty=faulty, gap=gap, restarts=seed >= 2):
            if site is faulty and round == gap.stop and restarts:
                site.start(site.state.dump())
            return site is faulty and round in gap

        play(sites, is_absent=is_absent)
        assert spread_of_ends(sites) == 0, seed
        assert all(site.state.steps == EPOCHS * site.steps for site in sites), seed


@pytest.mark.parametrize("loop", LOOPS)
def test_a_large_newcomer_is_the_first_to_show_that_an_epoch_is_no_pass(loop):
    large, small = sites = [Site(loop, *size) for size in SIZES["a pass only at the small site"]]
    play(sites, is_absent=lambda site, round: site is large and round < 9)
    assert large.taken[0] <= 2
    assert set(large.taken) >= set(range(3, EPOCHS))
    assert max(large.rounds) == max(small.rounds)


@pytest.mark.parametrize("loop", LOOPS)
def test_a_site_that_stops_in_its_first_epoch_resumes_near_the_epoch_of_the_others(loop):
    large, small = sites = [Site(loop, *size) for size in SIZES["two passes"]]

    def is_absent(site, round):
        if site is large and round == 12:
            site.start(site.state.dump())
        return site is large and 0 < round < 12

    play(sites, is_absent=is_absent)
    assert abs(large.rounds[12][0] - small.rounds[12][0]) <= 1
    assert spread_of_ends(sites) <= 1


@pytest.mark.parametrize("loop", LOOPS)
def test_they_end_together_if_the_model_leaves_in_pieces(loop):
    sites = [Site(loop, *size, pieces=True) for size in SIZES["between the passes"]]
    play(sites, delay=4)
    assert sites[0].learner.turns.count > 1
    assert spread_of_ends(sites) == 0


@pytest.mark.parametrize("loop", LOOPS)
def test_a_site_that_goes_back_to_its_start_continues_in_the_epoch_of_the_others(loop):
    large, small = sites = [Site(loop, *size) for size in SIZES["much shorter than each pass"]]

    def is_absent(site, round):
        if site is large and round == 12:
            site.start()
        return False

    play(sites, is_absent=is_absent)
    assert large.rounds[12] == small.rounds[12]
    assert spread_of_ends(sites) == 0


def test_epochs_of_varying_length_end_together():
    def varying(swarm, steps):
        rng = random.Random(steps)
        for epoch in swarm.epochs(EPOCHS):
            yield from [epoch] * round(steps * rng.uniform(0.8, 1.2))

    sites = [Site(varying, 100, 12), Site(varying, 5, 11)]
    play(sites)
    assert spread_of_ends(sites) <= 2
