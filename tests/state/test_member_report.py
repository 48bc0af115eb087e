"""The facts that a daemon publishes about itself, and the sums over held-out rows."""

import math
import random
from collections.abc import Iterable
from functools import partial
from pathlib import Path

import msgspec
import pytest
import trio
from trio.testing import MockClock

from peer.config.disclosure import Disclosure
from peer.config.swarm_file import MethodSettings, PrivacySettings, example_swarm
from peer.evaluation.histograms import Histogram
from peer.evaluation.metrics import Sums, total
from peer.learning.held_out import HeldOutMetric, _jump
from peer.monitoring.device_status import peer_rows
from peer.quoting import short_id
from peer.state.held_out import SoloModel, common_metric, shared_sums, sums_in
from peer.state.member_report import (
    CAPABILITIES,
    MAX_JUDGED,
    MIN_PAUSE_S,
    SAMPLES,
    MemberReport,
    pause_s,
    publish_report,
)
from peer.state.schema import CONTRIBUTION_PREFIX, MAX_KEYS, Entries, MetricValue, OfferedModel, as_text
from peer.status.device import CommonStatus, GainStatus
from tests.state.swarm import state_swarm, until
from topology.registry import ComponentSpec


async def test_others_read_what_a_daemon_tells_of_itself(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        now = MemberReport()
        tell = partial(publish_report, a.state, name="desk", num_members=lambda: 2, rng=random.Random(1))
        swarm.nursery.start_soon(partial(tell, report=lambda: now))
        await trio.sleep(20)
        begin = trio.current_time()
        now = MemberReport(3, 0.51239, float("nan"), "cpu", ("baf", OfferedModel(2, 100)))
        await until(lambda: ("snapshots", "baf") in b.state.documents.entries(a.identity.public_key), within_s=10)
        assert trio.current_time() - begin < 10
        told = peer_rows(b.membership, b.state, lambda _: "direct", 0.0).peers[1]
        assert (told.name, told.state, told.path, told.round) == ("desk", "alive", "direct", 3)
        assert (told.accuracy, told.loss, told.capabilities) == (0.5124, None, ("cpu", *CAPABILITIES))
        seq = a.state.core.head(a.identity.public_key)[0]
        await trio.sleep(10 * MIN_PAUSE_S)
        assert a.state.core.head(a.identity.public_key)[0] == seq, "nothing new, nothing written"
        for round in range(600):
            now = MemberReport(round, 0.5, 0.1, "cpu", (f"baf{round}", OfferedModel(round, 100)))
            await trio.sleep(1)
        assert 5 <= a.state.core.head(a.identity.public_key)[0] - seq <= 20
        assert len([key for key in a.state.own_entries if key[0] == "snapshots"]) == 1


async def test_without_a_common_test_set_a_member_shows_its_held_out_rows(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        report = MemberReport(3, held_out=Sums("mean", (15.0, 20.0)))
        publish = partial(publish_report, a.state, name="desk", num_members=lambda: 2, rng=random.Random(1))
        swarm.nursery.start_soon(partial(publish, report=lambda: report))
        await trio.sleep(2 * MIN_PAUSE_S)
        assert [row.accuracy for row in peer_rows(b.membership, b.state, lambda _: "", 0.0).peers] == [None, 0.75]
        swarm.nursery.cancel_scope.cancel()


async def test_what_members_think_of_each_other_is_told_sparingly(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b, c = [await swarm.start(name) for name in "abc"]
        now = MemberReport(1, standings={b.identity.peer_id: 0.754, a.identity.peer_id: 1.0})
        swarm.nursery.start_soon(
            partial(publish_report, a.state, name="", report=lambda: now, num_members=lambda: 3, rng=random.Random(1))
        )
        await trio.sleep(2 * MIN_PAUSE_S)
        rows = peer_rows(c.membership, c.state, lambda _: "direct", 0.0).peers
        assert {row.peer: row.worth for row in rows} == {
            a.identity.peer_id: None,  # what it says of itself does not count
            b.identity.peer_id: 0.75,
            c.identity.peer_id: None,
        }
        nonsense = [-0.1, 1.01, 1e308]
        for value, whose in zip(nonsense, (a, c, a), strict=True):
            b.state.put({("bench", f"{CONTRIBUTION_PREFIX}{whose.identity.peer_id}"): as_text(MetricValue(1, value))})
            await trio.sleep(5)
            rows = peer_rows(c.membership, c.state, lambda _: "direct", 0.0).peers
            assert {row.worth for row in rows} == {None, 0.75}
        seq = a.state.core.head(a.identity.public_key)[0]
        now = MemberReport(1, standings={b.identity.peer_id: 0.7512})
        await trio.sleep(3 * MIN_PAUSE_S)
        assert a.state.core.head(a.identity.public_key)[0] == seq, "a change of nothing worth mentioning"
        for round in range(2, 8):
            now = MemberReport(round, 0.5, 0.1, standings={f"peer {round} {i}": 0.5 for i in range(10)})
            await trio.sleep(2 * MIN_PAUSE_S)
        told = [key for _, key in a.state.own_entries if key.startswith(CONTRIBUTION_PREFIX)]
        assert len(told) == MAX_JUDGED
        assert {f"{CONTRIBUTION_PREFIX}peer 7 {i}" for i in range(10)} < set(told)
        swarm.nursery.cancel_scope.cancel()


async def test_held_out_sums_are_told_with_the_other_figures(tmp_path: Path, autojump_clock: MockClock) -> None:
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        a, b = await swarm.start("a"), await swarm.start("b")
        now = MemberReport(1, 0.5, held_out=Sums("mean", (18.0, 20.0)))
        swarm.nursery.start_soon(
            partial(publish_report, a.state, name="", report=lambda: now, num_members=lambda: 2, rng=random.Random(1))
        )
        await trio.sleep(2 * MIN_PAUSE_S)
        curve = HeldOutMetric(example_swarm(), b.state, b.membership)
        curve.look(1)
        missing = (short_id(b.identity.peer_id),)
        assert curve.newest == CommonStatus(value=0.9, members=1, rows=20, num_missing=1, missing=missing)
        now = MemberReport(2, 0.5)  # the founder has switched noise on
        await trio.sleep(2 * MIN_PAUSE_S)
        curve.look(2)
        assert curve.newest is None
        swarm.nursery.cancel_scope.cancel()


async def test_the_gain_compares_both_models_on_the_same_rows(tmp_path: Path, autojump_clock: MockClock) -> None:
    def right(number: float, rows: float) -> Sums:
        return Sums("mean", (number, rows))

    model = SoloModel("baf", 12)
    standings = {f"peer {i}": 0.5 for i in range(MAX_JUDGED)}
    others = {SoloModel(f"other{i}", 1): right(1, 20) for i in range(3)}
    report = {
        "a": MemberReport(
            1,
            0.5,
            0.1,
            standings=standings,
            held_out=right(17, 20),
            alone=model,
            alone_here={model: right(19, 20), **others},
        ),
        "b": MemberReport(1, held_out=right(25, 30)),
        "c": MemberReport(1, held_out=right(9, 10), alone_here={model: right(2, 40)}),  # its rows have changed since
    }
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        devices = {name: await swarm.start(name) for name in report}
        news = trio.Semaphore(0)
        for name, device in devices.items():
            publish = partial(publish_report, device.state, name=name, num_members=lambda: 3, rng=random.Random(1))
            wait = news.acquire if name == "b" else trio.sleep_forever
            swarm.nursery.start_soon(partial(publish, report=partial(report.get, name), news=wait))
        await trio.sleep(MIN_PAUSE_S + 5)
        metric = HeldOutMetric(example_swarm(), devices["a"].state, devices["a"].membership)
        metric.look(1)
        assert (metric.offered, metric.gain) == ([model], None), "local rows alone would hide the gain"
        report["b"] = msgspec.structs.replace(report["b"], alone_here={model: right(11, 30)})
        news.release()
        await trio.sleep(10)
        metric.look(2)
        assert metric.gain == GainStatus(together=42 / 50, alone=30 / 50, rounds_alone=12, members=2, rows=50)
        report["a"] = msgspec.structs.replace(report["a"], held_out=None)  # as under [privacy]
        await trio.sleep(2 * MIN_PAUSE_S)
        assert not [key for _, key in devices["a"].state.own_entries if key.startswith("alone")]
        swarm.nursery.cancel_scope.cancel()


def test_noise_and_a_secret_merge_keep_held_out_results_on_the_device() -> None:
    swarm = example_swarm()
    assert Disclosure.for_swarm(swarm).why_hidden == ""
    noisy = msgspec.structs.replace(swarm, privacy=PrivacySettings(noise=1.0))
    secret = msgspec.structs.replace(swarm, protocol=ComponentSpec("rounds", {"group": True, "secret": True}))
    assert "[privacy]" in Disclosure.for_swarm(noisy).why_hidden
    assert "protocol.secret" in Disclosure.for_swarm(secret).why_hidden


def test_members_that_come_or_go_are_no_progress() -> None:
    good, bad, better = (Sums("mean", (right, 100.0)) for right in (90.0, 50.0, 92.0))
    ada, bob = b"a" * 32, b"b" * 32
    assert _jump({ada: good, bob: bad}, {ada: better}) == pytest.approx(0.2)  # from 0.7 to 0.92, of which 0.02 count
    assert _jump({ada: good}, {ada: better, bob: bad}) == pytest.approx(-0.21)
    assert _jump({ada: good, bob: bad}, {ada: better, bob: bad}) == 0.0
    assert _jump({}, {ada: good}) == 0.0


def test_all_members_together_write_two_entries_a_second() -> None:
    assert pause_s(1) == pause_s(100) == 60.0
    assert 10_000 / pause_s(10_000) == 2.0


# Held-out results of all members add up to one figure, which no member can move far.


def document(sums: Sums | None, before: Entries | None = None) -> Entries:
    """Return the document of a member that shares `sums`."""
    changes = shared_sums(sums, 7, before or {})
    return {key: text for key, text in {**(before or {}), **changes}.items() if text is not None}


def figure_of(documents: Iterable[Entries]) -> CommonStatus | None:
    return common_metric([sums for entries in documents if (sums := sums_in(entries)) is not None])


def right(right: float, rows: float) -> Sums:
    return Sums("mean", (right, rows))


def value_of(told: Iterable[Sums]) -> float:
    found = figure_of(map(document, told))
    assert found is not None
    return found.value


def test_the_figure_is_that_of_all_rows_together() -> None:
    told = [right(40, 50), right(9, 10), right(30, 60)]
    members = [document(sums) for sums in told] + [{("bench", "accuracy"): as_text(MetricValue(1, 0.5))}]
    assert figure_of(members) == CommonStatus(value=79 / 120, members=3, rows=120)
    assert figure_of(members[3:]) is None


def test_targets_of_regression_are_compared_with_the_mean_of_all() -> None:
    sites = [[1.0, 2.0, 3.0] * 4, [7.0, 8.0] * 5]
    errors = 0.5
    told = [
        Sums("r2", (errors * errors * len(site), sum(site), sum(target**2 for target in site), len(site)))
        for site in sites
    ]
    targets = [target for site in sites for target in site]
    mean = sum(targets) / len(targets)
    whole = 1 - len(targets) * errors**2 / sum((target - mean) ** 2 for target in targets)
    assert value_of(told) == pytest.approx(whole)
    everything = total(told)
    assert everything is not None
    assert value_of(told) == everything.value


def test_what_is_shared_is_written_once_and_goes_with_its_kind() -> None:
    first = document(right(40, 50))
    assert shared_sums(right(40, 50), 8, first) == {}
    assert shared_sums(right(41, 50), 8, first) == {("bench", "held-out/mean/0"): as_text(MetricValue(8, 41.0))}
    loss = Sums("loss", (12.5, 50))
    assert document(loss, first) == document(loss)
    assert document(None, first) == {}
    assert document(right(float("nan"), 50)) == {}
    assert MAX_KEYS["bench"] >= 24 + 2 + 4, "there is room for opinions, accuracy, loss and the longest sums"


@pytest.mark.parametrize(
    "lie",
    [
        right(51, 50),  # more right answers than rows
        right(-1, 50),
        right(0, 0),
        right(0, -5),
        Sums("loss", (1.0, 50)),  # another metric than all others
        Sums("r2", (0.0, 1e9, 1.0, 50)),
    ],
)
def test_impossible_sums_do_not_count(lie: Sums) -> None:
    honest = [right(40, 50), right(30, 50)]
    assert value_of([*honest, lie]) == 0.7
    assert figure_of([document(lie)] if lie.kind == "mean" else []) is None


def test_a_member_that_claims_many_rows_counts_as_ten_others() -> None:
    honest = [right(30, 50), right(30, 50), right(30, 50)]
    assert value_of([*honest, right(1e15, 1e15)]) == (90 + 500) / (150 + 500)


def test_one_member_cannot_spoil_losses_or_errors_without_bound() -> None:
    losses = [Sums("loss", (50.0, 50))] * 3
    assert value_of([*losses, Sums("loss", (1e300, 50))]) == pytest.approx(2.718281828 ** -(1150 / 200))
    own = [Sums("parts", (-150.0, 50))] * 3  # a metric of the task's own, such as a negative error
    assert value_of(own) == -3.0
    assert value_of([*own, Sums("parts", (1e300, 50))]) == (-9 + 30) / 4
    errors = [Sums("r2", (10.0, 0.0, 100.0, 50))] * 3
    assert value_of([*errors, Sums("r2", (1e300, 0.0, 100.0, 50))]) == 1 - 230 / 400
    assert value_of([*errors, Sums("r2", (0.0, 0.0, 1e300, 50))]) == 0.9


@pytest.mark.parametrize(
    ("choice", "large_share"), [({}, 100_000 / 100_200), ({"max_share": 0.6}, 0.6), ({"site_weights": "equal"}, 0.5)]
)
async def test_the_figure_weighs_online_sites_as_the_mix_does_and_names_the_missing_ones(
    tmp_path: Path, autojump_clock: MockClock, choice: dict, large_share: float
) -> None:
    settings = msgspec.structs.replace(example_swarm(), method=MethodSettings(**{"site_weights": "rows", **choice}))
    right, wrong = Histogram(100, (0, 100), (900, 0)), Histogram(100, (2, 0), (0, 18))
    report = {
        "large": (100_000, MemberReport(1, held_out=Sums("mean", (900.0, 1000.0)), log_loss=0.2, histograms=(right,))),
        "small": (200, MemberReport(1, held_out=Sums("mean", (10.0, 20.0)), log_loss=0.7, histograms=(wrong,))),
        "starting": (0, MemberReport()),
    }
    async with state_swarm(tmp_path, probe_s=10.0) as swarm:
        devices = {name: await swarm.start(name) for name in report}
        for name, device in devices.items():
            rows, known = report[name]
            device.state.put({SAMPLES: as_text(MetricValue(0, rows))} if rows else {})
            publish = partial(publish_report, device.state, name=name, num_members=lambda: 3, rng=random.Random(1))
            swarm.nursery.start_soon(partial(publish, report=lambda known=known: known))
        await trio.sleep(2 * MIN_PAUSE_S)
        metric = HeldOutMetric(settings, devices["starting"].state, devices["starting"].membership)
        metric.look(1)
        assert metric.newest.ranked is None, "a look computes no ranking"
        found = metric.with_ranking()
        assert metric.with_ranking().ranked is found.ranked
        assert found.value == pytest.approx(0.9 * large_share + 0.5 * (1 - large_share))
        assert (found.members, found.rows, found.missing) == (2, 1020, ("starting",))
        assert found.effective_rows == round(1 / (large_share**2 / 1000 + (1 - large_share) ** 2 / 20))
        assert found.ranked.auc.value == pytest.approx(large_share, abs=1e-4)
        loss = 0.2 * large_share + 0.7 * (1 - large_share)
        assert list(metric.progress._values) == [(1, pytest.approx(math.exp(-loss)))]
        swarm.nursery.cancel_scope.cancel()
