"""Composition on the Gram matrix against the same composition on vectors that are really mixed."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from aggregation.errors import ConditionError
from aggregation.mixers import registry
from aggregation.mixers.premix import registry as premixes
from aggregation.mixers.stats import stats_of
from tests.aggregation.mixers.one_node import cloud, context, hood, mix
from topology.errors import BadParameterError

RULES = [
    {"name": "nna", "f": 2},
    {"name": "krum", "f": 1},
    {"name": "multi-krum", "f": 1},
    {"name": "geometric-median"},
    {"name": "mda", "f": 1},
    {"name": "flag"},
    {"name": "self-centred-clipping", "tau": 0.7},
    {"name": "linear"},
]
MIXING = [{"name": "nnm", "f": 2}, {"name": "bucketing", "s": 2}]
SHORTENING = [{"name": "clipping", "tau": 2.0}, {"name": "arc", "f": 2}]
UNORDERED = [rule for rule in RULES if rule["name"] in {"flag", "self-centred-clipping", "linear"}]
"""Rules that do not order vectors by distances: after clipping, many distances are the same but for rounding."""


def explicit(z_MW, pre, rule, w):
    """Mix the vectors one map after the other, then call the rule on what comes out."""
    for table in pre:
        params = {key: value for key, value in table.items() if key != "name"}
        stats = stats_of(hood(z_MW, w=w), frozenset({"gram", "norm"}))
        a_MM = premixes.build(table["name"], params).matrix(stats, context(z_MW.shape[1]))[0].numpy()
        z_MW = (a_MM @ z_MW)[a_MM.sum(1) > 0.5]
        w = [1 / len(z_MW)] * (len(z_MW) - 1) if table["name"] == "bucketing" else w
    return mix(rule["name"], z_MW, {key: value for key, value in rule.items() if key != "name"}, w=w)


def check_composition(rule, seed, n, pre):
    z_MW = cloud(seed, n)
    z_MW[0] += 1.0
    w = np.random.default_rng(seed).dirichlet(np.ones(n))[1:].tolist()
    mixed = mix("premixed", z_MW, {"pre": pre, "rule": rule}, w=w)
    np.testing.assert_allclose(mixed, explicit(z_MW, pre, rule, w), rtol=0, atol=1e-6)


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["name"])
@settings(deadline=None, derandomize=True, max_examples=15)
@given(st.integers(0, 10**6), st.integers(1, 9), st.lists(st.sampled_from(MIXING), min_size=1, max_size=2))
def test_it_is_the_rule_on_vectors_that_are_really_mixed(rule, seed, n, pre):
    check_composition(rule, seed, n, pre)


@pytest.mark.parametrize("rule", UNORDERED, ids=lambda rule: rule["name"])
@settings(deadline=None, derandomize=True, max_examples=15)
@given(
    st.integers(0, 10**6), st.integers(1, 9), st.lists(st.sampled_from(MIXING), max_size=1), st.sampled_from(SHORTENING)
)
def test_it_is_the_rule_on_vectors_that_are_really_clipped(rule, seed, n, pre, clip):
    check_composition(rule, seed, n, [*pre, clip])


def test_clipping_and_then_averaging_is_self_centred_clipping():
    z_MW, w = cloud(0, 6), [0.1, 0.2, 0.1, 0.3, 0.1]
    composed = mix("premixed", z_MW, {"pre": [{"name": "clipping", "tau": 1.0}], "rule": {"name": "linear"}}, w=w)
    np.testing.assert_allclose(composed, mix("self-centred-clipping", z_MW, {"tau": 1.0}, w=w), rtol=0, atol=1e-12)


@pytest.mark.parametrize("rule", ["geometric-median", "krum", "nna"])
def test_nnm_before_a_rule_keeps_its_breakdown_point(rule):
    for f in (1, 3):
        z_MW = cloud(f, f + 3, far=f)
        params = {} if rule == "geometric-median" else {"f": f}
        assert np.linalg.norm(mix("premixed", z_MW, nnm_and(f, rule, params))) < 10


def nnm_and(f, rule, params):
    return {"pre": [{"name": "nnm", "f": f}], "rule": {"name": rule, **params}}


def test_nnm_reduces_what_a_close_attack_does_to_the_geometric_median():
    """Fixing by mixing: with heterogeneous vectors and f colluders at 1.5 standard deviations, the error shrinks."""
    plain_error = mixed_error = 0.0
    for seed in range(20):
        honest = np.random.default_rng(seed).standard_normal((14, 30))
        centre_W = honest.mean(0)
        z_MW = np.concatenate([honest, np.repeat((centre_W - 1.5 * honest.std(0))[None], 6, 0)])
        plain_error += np.linalg.norm(mix("geometric-median", z_MW) - centre_W)
        mixed_error += np.linalg.norm(mix("premixed", z_MW, nnm_and(6, "geometric-median", {})) - centre_W)
    assert mixed_error < plain_error


@pytest.mark.parametrize("rule", ["ubar", "loss-weighted", "balance", "median"])
def test_rules_that_need_what_is_not_known_of_mixed_vectors_are_refused(rule):
    with pytest.raises(BadParameterError, match="needs only distances"):
        registry.check("premixed", {"pre": [{"name": "nnm"}], "rule": {"name": rule}})


def test_a_composition_that_hides_such_a_rule_is_refused_when_it_is_built():
    class Hides(registry.piece("nna")):
        def __init__(self, config):
            super().__init__(config)
            self.needs = frozenset({"norm", "loss"})

    registry.register("hides")(Hides)
    try:
        with pytest.raises(BadParameterError, match="needs only distances"):
            registry.build("premixed", {"pre": [{"name": "nnm"}], "rule": {"name": "hides"}})
    finally:
        registry.unregister("hides")


def test_typos_are_found_when_the_settings_are_read():
    with pytest.raises(BadParameterError, match=r"'nmm'.*did you mean 'nnm'"):
        registry.check("premixed", {"pre": [{"name": "nmm"}], "rule": {"name": "krum"}})
    with pytest.raises(BadParameterError, match="has no parameter 'g'"):
        registry.check("premixed", {"pre": [{"name": "nnm"}], "rule": {"name": "krum", "g": 1}})
    with pytest.raises(BadParameterError, match="each pre-aggregation needs a name"):
        registry.check("premixed", {"pre": [{"f": 1}], "rule": {"name": "krum"}})


def test_conditions_are_checked_for_what_reaches_each_part():
    two_steps = registry.build("premixed", {"pre": [{"name": "bucketing", "s": 2}], "rule": {"name": "krum", "f": 1}})
    two_steps.require(9)
    with pytest.raises(ConditionError, match=r"n >= 2f\+3; got n = 4, f = 1"):
        two_steps.require(8)


def test_a_composition_can_be_the_rule_of_another():
    inner = {"name": "premixed", "pre": [{"name": "nnm", "f": 1}], "rule": {"name": "krum", "f": 1}}
    z_MW = cloud(3, 8)
    flat = {"pre": [{"name": "arc", "f": 1}, {"name": "nnm", "f": 1}], "rule": {"name": "krum", "f": 1}}
    nested = mix("premixed", z_MW, {"pre": [{"name": "arc", "f": 1}], "rule": inner})
    np.testing.assert_allclose(nested, mix("premixed", z_MW, flat), rtol=0, atol=1e-12)
