"""A comparison shows what differs besides the methods, and its warnings name the right cause."""

import pytest

from netsim.experiments.report.conclusion import unequal_waits
from netsim.experiments.report.curves import pools_of
from netsim.experiments.report.page import _what_differs
from netsim.results import influence
from netsim.results.remarks import remarks
from netsim.results.run_folder import WaitShares
from netsim.virtual.waits import WaitMeter
from tests.netsim.studies.test_comparisons import SMALL

STAR = """
baselines = false
method.local_steps = 10
stop.time_s = 12.0
measure.every_s = 2.0
topology.family = { name = "star" }
timeline = [{ at_s = 2.0, event = { name = "crash", who = { name = "hubs", count = 1 } } }]
variants = { gossip.recipe = "d-psgd", pairs.recipe = "ad-psgd" }
"""


def test_only_the_time_beyond_steps_and_interval_is_a_wait():
    meter = WaitMeter(interval_s=2.0)
    meter.start(0, 0.0)
    meter.begin_steps(0, 0.0, 1.0)
    meter.measure(3.0, lambda _: False)
    meter.stop(0, 3.0)
    meter.start(0, 50.0)
    meter.begin_steps(0, 50.0, 3.0)
    meter.measure(57.0, lambda _: True)
    assert meter.shares() == WaitShares(total=0.5, cut_off=0.4)


def test_unequal_waits_get_a_warning_that_a_short_deadline_removes(study):
    pools = pools_of(list(study.runs(SMALL + STAR).values()))
    [warning] = unequal_waits(pools)
    assert "rounds.deadline_s" in warning
    assert pools[0].waiting_cut_off.mean > 0.6 > 0.01 > pools[1].waiting.mean
    listing = "".join(_what_differs(pools))
    assert "protocol.name" in listing
    assert "local_steps" not in listing
    assert unequal_waits(pools_of(list(study.runs(SMALL + STAR, {"rounds.deadline_s": 0.05}).values()))) == []


def test_one_place_does_the_work_of_all_peers_despite_a_limit_of_steps(study):
    limit = 'method.step_count = { name = "between", least = 1, most = 2 }\n'
    text = SMALL + limit + "stop.time_s = 4.0\nrounds.interval_s = 1.0\nmethod.local_steps = 2\n[variants.a]"
    alone, one_place = (study.run(text, {"variant": name}).record.gradients for name in ("alone", "one place"))
    assert one_place == pytest.approx(alone, rel=0.05)


def test_variance_correction_is_not_blamed_for_its_local_share(study):
    text = 'rounds = { total = 4, quorum = 1.0 }\nmethod.mixer = { name = "variance-corrected", own_share = 0.8 }'
    assert influence.warnings(study.run(SMALL + text).record) == []


@pytest.mark.parametrize(
    ("event", "is_missed"),
    [
        ({"name": "hub-loss", "share": 0.05}, True),
        ({"name": "hub-loss", "share": 0.2}, False),
        ({"name": "partition", "shares": [0.01, 0.99]}, True),
        ({"name": "link-loss"}, False),
    ],
)
def test_an_event_that_hits_no_peer_gets_a_warning(study, event, is_missed):
    record = study.run(SMALL, {"rounds.total": 2, "timeline": [{"at_round": 1, "event": event}]}).record
    assert any("hit no peer" in line for line in remarks(record)) == is_missed
