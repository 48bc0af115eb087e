"""The warnings about members that count too little, with their causes and remedies."""

import re
import shlex

import pytest
from msgspec.structs import replace

from aggregation.mixers import registry as mixers
from peer.cli.swarm.values import value_in
from peer.config.changes import changed
from peer.config.swarm_file import MethodSettings, example_swarm
from peer.core.rounds.influence import MIN_ROUNDS, RecentWeights, WeightLossCause
from peer.monitoring.weight_notices import how_sites_count, note_protection, note_weights
from peer.status.notices import Notices
from tests.wording import mentions
from topology.registry import ComponentSpec

OLD = example_swarm()
ROBUST = replace(OLD, method=MethodSettings(mixer=ComponentSpec("nna", {"f": 5}), site_weights="rows"))


@pytest.mark.parametrize(
    ("cause", "swarm", "words"),
    [
        (WeightLossCause.LATE, OLD, ("ZURICH", "too late", "swarm set rounds.max_wait_s 600", "rounds.quorum 1")),
        (WeightLossCause.UNLINKED, OLD, ("ZURICH", "no link", "doctor")),
        (WeightLossCause.TOO_FEW, ROBUST, ("ZURICH", "too few", "Invite")),
        (WeightLossCause.REJECTED, ROBUST, ("ZURICH", "'nna' rejects", "method.mixer linear")),
        (WeightLossCause.ENDED, OLD, ("script ended", "by_epochs=False")),
        (WeightLossCause.BEHIND, OLD, ("This device is slower", "rounds.max_wait_s")),
    ],
)
def test_a_member_that_is_left_out_is_named_until_it_counts(cause, swarm, words):
    notices, counts = Notices(), RecentWeights(0.25, 0.25, cause, is_left_out=False)
    note_weights(
        notices, swarm, {"zurich": RecentWeights(0.25, 0.0, cause, is_left_out=True), "bern": counts}, 0, str.upper
    )
    (notice,) = notices.all()
    assert mentions(f"{notice.says} {notice.do}", " … ".join(words))
    assert "BERN" not in notice.says
    note_weights(notices, swarm, {"zurich": counts}, 0, str.upper)
    assert notices.all() == ()


def test_ten_rounds_without_a_mix_are_a_warning():
    notices = Notices()
    note_weights(notices, OLD, {}, MIN_ROUNDS - 1, str)
    assert notices.all() == ()
    note_weights(notices, OLD, {}, MIN_ROUNDS, str)
    (notice,) = notices.all()
    assert mentions(notice.says, "No model was mixed")
    assert mentions(notice.do, "swarm set")


def test_status_says_why_a_robust_rule_ignores_rows():
    assert mentions(how_sites_count(ROBUST), "equally … 'nna'")


def test_the_advice_for_dropped_sites_offers_a_lower_f_and_the_gate_until_both_are_taken():
    def offered(swarm):
        notices = Notices()
        dropped = RecentWeights(0.25, 0.0, WeightLossCause.REJECTED, is_left_out=True)
        note_weights(notices, swarm, {"zurich": dropped}, 0, str)
        return [shlex.split(words) for words in re.findall("`murmuration swarm set (.*?)`", notices.all()[0].do)]

    swarm = changed(ROBUST, {"method.mixer.neighbours_per_f": 3})
    *remedies, plain_mean = offered(swarm)
    for key, text in remedies:
        swarm = changed(swarm, {key: value_in(text, key)})
    assert swarm.method.mixer == ComponentSpec("nna", {"f": 1, "neighbours_per_f": 0, "gate": True})
    assert offered(swarm) == [plain_mean]


@pytest.mark.parametrize(
    ("name", "params", "warns_with"),
    [
        ("nna", {"f": 0, "neighbours_per_f": 3}, [1, 2]),
        ("nna", {"f": 1, "neighbours_per_f": 3}, []),
        ("premixed", {"pre": [{"name": "nnm", "f": 0}], "rule": {"name": "geometric-median"}}, [1]),
        ("median", {}, [1]),
        ("linear", {}, []),
    ],
)
def test_a_rule_whose_f_follows_the_neighbours_warns_while_they_are_too_few(name, params, warns_with):
    notices, needed = Notices(), mixers.build(name, params).neighbours_to_protect
    for degree in range(5):
        note_protection(notices, ROBUST, degree, needed)
        assert bool(notices.all()) == (degree in warns_with)
