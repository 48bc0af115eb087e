"""Members whose models are numbers add them up in hops."""

import dataclasses
import random
from collections import Counter, deque

import msgspec
import pytest

from aggregation.sites import Weighting
from peer.core.interface import Misbehaved
from peer.core.messages import FileHeader, Manifest, Offer, OfferAck, SumOffer, SumRequest, Working
from peer.core.rounds.exchange import ExchangeCore, Phase
from peer.core.rounds.hops import HopCore
from peer.core.rounds.snapshots import CheckModel, ExchangeConfig, RoundReady
from peer.core.wire import AnyMessage
from topology.families.hops import Hops

CONFIG = ExchangeConfig(bytes(32), bytes(32), 100, deadline_s=10.0, max_wait_s=600.0)
FAMILY = Hops(Hops.Config())
DECODER = msgspec.msgpack.Decoder(AnyMessage)


class Swarm:
    """Member i has the model i, and i + 1 rows. Messages take no time."""

    def __init__(self, count, rounds=None, loss=0.0, config=CONFIG, hosts=None):
        self.config, self.hosts = config, hosts
        self.names = [f"m{number:03}" for number in range(count)]
        self.rows = {name: number + 1 for number, name in enumerate(self.names)}
        self.models = {name: float(number) for number, name in enumerate(self.names)}
        self.now, self.files, self.num_transfers = 0.0, [], 0
        self.rng, self.loss = random.Random(1), loss
        self.kept = {name: [] for name in self.names}  # the files that a shell still has
        self.uploads = Counter()
        self.change = lambda sender, message: message
        self.cores = {name: self.new_core((rounds or {}).get(name, 20)) for name in self.names}
        for name in self.names:
            self.know(name, self.names)

    def new_core(self, round):
        site = Weighting(cap=len(self.names))
        sites = {"site": lambda: site, "rows": lambda: self.rows}
        return HopCore(self.config, first_gossip_step=round, is_authentic=lambda *_: True, rng=self.rng, **sites)

    def know(self, name, members):
        plan = FAMILY.plan(members, 1, name, self.hosts)
        self.cores[name].set_plan(plan, self.now)
        for other in plan.neighbours:
            self.cores[name].link_up(other, self.now)
            self.cores[other].link_up(name, self.now)

    def mean(self, names):
        return sum(self.rows[name] * self.models[name] for name in names) / sum(self.rows[name] for name in names)

    def publish(self, name):
        core, seq = self.cores[name], len(self.files)
        self.files.append(self.models[name])
        self.kept[name] = [*self.kept[name], seq][-core.num_kept :]
        author = name.encode().ljust(32)
        manifest = Manifest(
            bytes(32), bytes(32), author, seq, core.gossip_step, 0, self.rows[name], 0, 4, seq.to_bytes(32)
        )
        core.publish(manifest, self.now)

    def play_round(self, names):
        """Let these members play one round, and return their models. All others are silent."""
        for name in names:
            self.cores[name].report_work()
        self.deliver(names)
        for name in names:
            self.publish(name)
        self.deliver(names)
        while waiting := [name for name in names if self.cores[name].phase is Phase.GATHERING]:
            self.now += 1.0
            assert self.now < 500
            for name in waiting:
                self.cores[name].report_work()
                self.cores[name].handle_timer(self.now)
            self.deliver(names)
        return [self.models[name] for name in names]

    def play_freely(self, seconds):
        """Let each member begin its next round as soon as it can. Local steps take a second."""
        for _ in range(seconds):
            for core in self.cores.values():
                core.report_work()
            self.deliver(self.names)
            self.now += 1.0
            for name, core in self.cores.items():
                self.publish(name) if core.phase is Phase.TRAINING else core.handle_timer(self.now)
            self.deliver(self.names)

    def deliver(self, names):
        active = deque(names)
        while active:
            core = self.cores[name := active.popleft()]
            while event := core.next_event():
                self.handle(name, event)
            for to, message in core.messages_to_send(self.now):
                if isinstance(message, Offer | SumOffer):
                    assert message.manifest.seq in self.kept[name]
                if to in names and self.rng.random() >= self.loss:
                    self.num_transfers += isinstance(message, FileHeader)
                    self.uploads[name] += isinstance(message, FileHeader)
                    sent = msgspec.msgpack.encode(self.change(name, message))
                    self.cores[to].receive_message(DECODER.decode(sent), name, self.now)
                    active.append(to)

    def handle(self, name, event):
        core, own = self.cores[name], self.models[name]
        assert not isinstance(event, Misbehaved)
        if isinstance(event, CheckModel):
            core.checked(event.peer, event.manifest, "", self.now)
        elif isinstance(event, RoundReady):
            total = self.rows[name] + sum(slot.manifest.samples for slot in event.slots)
            for slot in event.slots:
                share = slot.summand.share if slot.summand else slot.manifest.samples / total
                self.models[name] += share * (self.files[slot.manifest.seq] - own)
            core.mixed()
            if event.has_more_hops:
                self.publish(name)


@pytest.mark.parametrize("count", [2, 8, 9, 16, 17, 31, 33, 100])
def test_all_get_the_exact_mean_from_few_transfers(count):
    swarm = Swarm(count)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * count)
    assert swarm.now == 0
    assert swarm.num_transfers <= count * (count - 1 if count <= 8 else (count - 1).bit_length() + 1)


@pytest.mark.parametrize("hosts", [None, {"m001": "m000"}])
@pytest.mark.parametrize("count", [3, 4, 5, 7, 16, 21])
def test_groups_of_two_give_the_exact_mean_from_the_fewest_transfers(count, hosts, monkeypatch):
    monkeypatch.setattr(FAMILY, "config", Hops.Config(complete_up_to=3, group=2))
    swarm = Swarm(count, hosts=hosts)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * count)
    assert swarm.now == 0
    assert swarm.num_transfers <= count * (count - 1).bit_length()


@pytest.mark.parametrize("gone", range(17))
def test_a_crashed_member_costs_no_time_and_no_other_model(gone):
    swarm = Swarm(17)
    dead = swarm.names.pop(gone)
    for name in swarm.names:
        swarm.cores[name].link_down(dead, 0.0)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * 16)
    assert swarm.now == 0
    assert all(swarm.cores[name].missing == {dead} for name in swarm.names)


def test_a_silent_member_costs_one_deadline():
    swarm = Swarm(20)
    mean = swarm.mean(swarm.names[1:])
    for _ in range(3):
        assert swarm.play_round(swarm.names[1:]) == pytest.approx([mean] * 19)
    assert swarm.now == CONFIG.deadline_s


def without_waiting_for(slow, swarm):
    """Let all but `slow` publish, while it reports work. Return the members that are still gathering."""
    for core in swarm.cores.values():
        core.report_work()
    swarm.deliver(swarm.names)
    for name in swarm.names:
        if name != slow:
            swarm.publish(name)
    swarm.deliver(swarm.names)
    return [name for name, core in swarm.cores.items() if core.phase is Phase.GATHERING]


@pytest.mark.parametrize("slow", ["m000", "m005", "m011"])
@pytest.mark.parametrize("count", [12, 16, 24])
def test_only_a_quorum_below_1_ends_a_round_without_a_slow_member(count, slow):
    assert len(without_waiting_for(slow, Swarm(count))) == count - 1
    swarm, whole = Swarm(count, config=dataclasses.replace(CONFIG, quorum=0.5)), Swarm(count)
    assert not without_waiting_for(slow, swarm)
    assert all(1 <= len(swarm.cores[name].missing) <= count / 2 for name in swarm.names if name != slow)
    whole.play_round(whole.names)
    assert swarm.num_transfers <= whole.num_transfers


@pytest.mark.parametrize("count", [9, 12, 16])
def test_the_default_quorum_gives_the_exact_mean_with_the_same_requests(count):
    swarm, whole = Swarm(count, config=dataclasses.replace(CONFIG, quorum=0.75)), Swarm(count)
    assert swarm.play_round(swarm.names) == whole.play_round(whole.names)
    assert [core.counters for core in swarm.cores.values()] == [core.counters for core in whole.cores.values()]


def test_a_member_whose_model_is_in_the_mean_skips_no_round_if_the_others_end_it_first():
    swarm = Swarm(12)
    slow = swarm.cores["m005"]
    delayed = []

    def delay_files(sender, message):
        is_for_slow = isinstance(message, FileHeader) and slow.wanted_size(sender, message) is not None
        if not is_for_slow:
            return message
        delayed.append((message, sender))
        return OfferAck(0)

    swarm.change = delay_files
    mean = swarm.mean(swarm.names)
    for name in swarm.names:
        swarm.publish(name)
    swarm.deliver(swarm.names)
    for name in slow.neighbours:
        slow.receive_message(Working(21), name, swarm.now)
    swarm.change = lambda sender, message: message
    for header, sender in delayed:
        slow.receive_message(header, sender, swarm.now)
    swarm.deliver(swarm.names)
    assert slow.gossip_step == 21
    assert swarm.models["m005"] == pytest.approx(mean)


@pytest.mark.parametrize(("rows", "is_awaited"), [(1, False), (100, True)])
def test_a_quorum_needs_its_share_of_the_rows(rows, is_awaited):
    swarm = Swarm(12, config=dataclasses.replace(CONFIG, quorum=0.5, counts_rows=True))
    swarm.rows["m005"] = rows
    assert bool(without_waiting_for("m005", swarm)) == is_awaited


HOSTS = {"m001": "m000", "m002": "m004"}


@pytest.mark.parametrize("count", [5, 8, 12, 25])
def test_a_leaf_sends_one_model_and_all_get_the_exact_mean(count):
    swarm = Swarm(count, hosts=HOSTS)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * count)
    assert [swarm.uploads[leaf] for leaf in HOSTS] == [1, 1]
    assert swarm.now == 0
    assert not any(core.missing for core in swarm.cores.values())


@pytest.mark.parametrize("gone", ["m000", "m001"])
@pytest.mark.parametrize("count", [5, 12, 25])
def test_a_crashed_host_or_leaf_costs_no_time_and_no_other_model(count, gone):
    swarm = Swarm(count, hosts=HOSTS)
    swarm.names.remove(gone)
    for name in swarm.names:
        swarm.cores[name].link_down(gone, 0.0)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * (count - 1))
    assert swarm.now == 0


@pytest.mark.parametrize("gone", [[], ["m000"]])
@pytest.mark.parametrize("num_hosts", [2, 3, 10])
def test_hosts_with_three_leaves_each_get_the_exact_mean_although_one_crashes(num_hosts, gone):
    hosts = {f"m{number:03}": f"m{number % num_hosts:03}" for number in range(num_hosts, 4 * num_hosts)}
    swarm = Swarm(4 * num_hosts, hosts=hosts)
    for dead in gone:
        swarm.names.remove(dead)
        for name in swarm.names:
            swarm.cores[name].link_down(dead, 0.0)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * len(swarm.names))


def test_a_silent_host_costs_its_leaf_one_round():
    swarm = Swarm(12, hosts=HOSTS)
    swarm.cores["m000"].report_work()
    swarm.deliver(swarm.names)
    others = swarm.names[1:]
    without_leaf = swarm.mean(swarm.names[2:])
    assert swarm.play_round(others) == pytest.approx([without_leaf] * 11)
    swarm.models["m001"] = 100.0
    mean = swarm.mean(others)
    assert swarm.play_round(others) == pytest.approx([mean] * 11)
    assert swarm.now == CONFIG.deadline_s


@pytest.mark.parametrize("behind", ["m000", "m001"])
def test_a_host_or_leaf_that_is_behind_catches_up(behind):
    swarm = Swarm(12, rounds={behind: 5}, hosts=HOSTS)
    swarm.play_freely(4)
    assert len({core.gossip_step for core in swarm.cores.values()}) == 1
    assert max(swarm.models.values()) == pytest.approx(min(swarm.models.values()))


@pytest.mark.parametrize("other", [None, {"m000": "m001"}, {"m003": "m001", "m004": "m002"}])
@pytest.mark.parametrize("count", [6, 12])
def test_different_leaves_block_no_round(count, other):
    swarm = Swarm(count, hosts=HOSTS)
    swarm.hosts = other
    for name in swarm.names[1::2]:
        swarm.know(name, swarm.names)
    swarm.play_freely(60)
    assert min(core.gossip_step for core in swarm.cores.values()) > 24


def test_lost_messages_are_repeated():
    swarm = Swarm(12, loss=0.05)
    mean = swarm.mean(swarm.names)
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * 12)


@pytest.mark.parametrize("count", [9, 17, 24])
def test_different_member_lists_block_no_round(count):
    swarm = Swarm(count)
    for name in swarm.names[1::2]:
        swarm.know(name, swarm.names[1:])
    for _ in range(6):
        models = swarm.play_round(swarm.names)
    assert swarm.now == 0
    assert max(models) - min(models) < 0.02 * count


def test_a_swarm_crosses_the_size_of_the_complete_graph_in_both_directions():
    swarm = Swarm(9, rounds={"m008": 21})
    for names in (swarm.names[:8], swarm.names, swarm.names[1:]):
        for name in names:
            swarm.know(name, names)
            swarm.models[name] = swarm.rng.random()
        mean = swarm.mean(names)
        assert swarm.play_round(names) == pytest.approx([mean] * len(names))
    assert swarm.now == 0


@pytest.mark.parametrize("rounds", [1, 3])
@pytest.mark.parametrize(("count", "cut"), [(9, 8), (12, 6), (17, 8)])
def test_parts_cross_that_size_again_and_again_and_offer_only_files_that_exist(count, cut, rounds):
    swarm = Swarm(count)
    for names in 2 * [swarm.names[:cut], swarm.names[cut:], swarm.names]:
        for name in names:
            swarm.know(name, names)
            swarm.models[name] = swarm.rng.random()
        mean = swarm.mean(names)
        for _ in range(rounds):
            assert swarm.play_round(names) == pytest.approx([mean] * len(names))


@pytest.mark.parametrize("phase", [Phase.TRAINING, Phase.GATHERING])
@pytest.mark.parametrize("sizes", [(8, 9, 8, 9), (9, 8, 9, 8)])
def test_that_size_can_be_crossed_within_a_round(sizes, phase):
    swarm = Swarm(9)
    for size in sizes:
        for name in swarm.names[:size]:
            if phase is Phase.GATHERING and swarm.cores[name].phase is Phase.TRAINING:
                swarm.publish(name)
            swarm.know(name, swarm.names[:size])
        before = swarm.cores["m000"].gossip_step
        swarm.play_freely(4)
        assert swarm.cores["m000"].gossip_step > before


@pytest.mark.parametrize("round", [0, 15, 19])
def test_a_member_that_is_behind_gets_the_mean_of_the_others(round):
    swarm = Swarm(20, rounds={"m019": round})
    mean = swarm.mean(swarm.names[:-1])
    assert swarm.play_round(swarm.names) == pytest.approx([mean] * 20)
    assert {core.gossip_step for core in swarm.cores.values()} == {21}


@pytest.mark.parametrize("round", [30, 500])
def test_a_member_that_ran_ahead_alone_does_not_replace_the_common_model(round):
    swarm = Swarm(20)
    swarm.play_freely(4)
    for core in swarm.cores.values():
        core.link_down("m000", swarm.now)
    swarm.cores["m000"] = swarm.new_core(round)
    swarm.know("m000", swarm.names)
    swarm.models = dict.fromkeys(swarm.names, 1.0) | {"m000": 0.0}
    swarm.play_freely(10)
    assert min(swarm.models.values()) > 0.8
    assert len({core.gossip_step for core in swarm.cores.values()}) == 1


@pytest.mark.parametrize("round", [30, 500])
def test_a_majority_that_was_stopped_keeps_its_model(round):
    swarm = Swarm(20, rounds={f"m{number:03}": 10 if number else round for number in range(20)})
    swarm.models = dict.fromkeys(swarm.names, 1.0) | {"m000": 0.0}
    swarm.play_freely(10)
    assert min(swarm.models.values()) > 0.8
    assert len({core.gossip_step for core in swarm.cores.values()}) == 1


@pytest.mark.parametrize("round", [30, 500])
def test_newcomers_catch_up_with_one_member_that_ran_ahead(round):
    swarm = Swarm(20, rounds={"m000": round})
    swarm.play_freely(20)
    (step,) = {core.gossip_step for core in swarm.cores.values()}
    assert step > round
    assert list(swarm.models.values()) == pytest.approx([swarm.models["m000"]] * 20)


def test_a_member_that_is_behind_and_knows_few_others_catches_up():
    swarm = Swarm(12, rounds={"m000": 5})
    swarm.know("m000", swarm.names[:4])
    swarm.play_round(swarm.names)
    assert swarm.cores["m000"].gossip_step == 21


def test_a_claimed_weight_counts_no_more_than_the_largest_sites_could():
    def boast(sender, message):
        is_claim = sender == "m000" and isinstance(message, SumOffer) and not message.hop
        return msgspec.structs.replace(message, weight=1e15) if is_claim else message

    swarm = Swarm(12)
    swarm.change = boast
    assert min(swarm.play_round(swarm.names)) > 6.0


def test_a_member_with_another_graph_takes_a_request_for_no_fault():
    core = ExchangeCore(CONFIG, first_gossip_step=0, is_authentic=lambda *_: True, rng=random.Random(1))
    core.receive_message(SumRequest(0, 0), "other", 0.0)
    assert core.next_event() is None
