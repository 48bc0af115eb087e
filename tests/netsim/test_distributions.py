"""Distributions, and draws that depend only on a seed and names."""

import math
from unittest.mock import patch

import pytest
import scipy.integrate
import scipy.stats
from hypothesis import given
from hypothesis import strategies as st

from netsim import distributions
from netsim.distributions import draw, registry, uniform_of
from topology.errors import BadParameterError

MIN_U, MAX_U = 2.0**-53, 1 - 2.0**-53
us = st.floats(MIN_U, MAX_U)

LAWS = {
    "uniform": ({"low": 2, "high": 5}, scipy.stats.uniform(2, 3)),
    "exponential": ({"mean": 7}, scipy.stats.expon(scale=7)),
    "lognormal": ({"median": 3, "sigma": 0.8}, scipy.stats.lognorm(0.8, scale=3)),
    "weibull": ({"scale": 4, "shape": 0.5}, scipy.stats.weibull_min(0.5, scale=4)),
    "pareto": ({"least": 2, "shape": 2.5}, scipy.stats.pareto(2.5, scale=2)),
    "bounded pareto": ({"least": 2, "shape": 1.3, "most": 100}, scipy.stats.truncpareto(1.3, 50, scale=2)),
    "normal": ({"mean": 1, "std": 2}, scipy.stats.truncnorm(-0.5, math.inf, loc=1, scale=2)),
    "half normal": ({"mean": 0, "std": 2}, scipy.stats.halfnorm(scale=2)),
    "narrow normal": ({"mean": 50, "std": 1}, scipy.stats.norm(50, 1)),
}


def built(label):
    return registry.build(label.split()[-1], LAWS[label][0])


OTHERS = [
    ("constant", {"value": 3}),
    ("empirical", {"values": [5, 1, 1, 9]}),
    ("lognormal", {"median": 3, "sigma": 20}),
    ("weibull", {"scale": 1e15, "shape": 0.05}),
    ("pareto", {"least": 1e15, "shape": 0.1}),
    ("pareto", {"least": 1, "shape": 0.1, "most": 1e15}),
    ("normal", {"mean": 1e15, "std": 1e-3}),
    ("exponential", {"mean": 1e15}),
]
ALL = [built(label) for label in LAWS] + [registry.build(*other) for other in OTHERS]


@pytest.mark.parametrize("label", LAWS)
def test_quantiles_are_those_of_scipy(label):
    found, expected = built(label), LAWS[label][1]
    for u in (1e-9, 0.01, 0.3, 0.4999, 0.5, 0.7, 0.99, 1 - 1e-9):
        assert found.quantile(u) == pytest.approx(expected.ppf(u), rel=1e-8, abs=1e-15)


@pytest.mark.parametrize("label", LAWS)
def test_mean_and_least_value_are_those_of_scipy(label):
    found, expected = built(label), LAWS[label][1]
    assert found.mean == pytest.approx(expected.mean(), rel=1e-9)
    if label != "narrow normal":  # SciPy's is not cut off
        assert found.least == pytest.approx(expected.support()[0])


@pytest.mark.quick_cases(5)
@given(u=us, v=us)
@pytest.mark.parametrize("found", ALL)
def test_quantiles_are_finite_and_do_not_decrease(found, u, v):
    low, high = sorted((u, v))
    assert 0 <= found.least <= found.quantile(low) <= found.quantile(high) < math.inf


@pytest.mark.parametrize("found", ALL)
def test_extreme_draws_are_finite_and_not_below_the_least(found):
    assert found.least <= found.quantile(MIN_U) <= found.quantile(MAX_U) < math.inf


@pytest.mark.parametrize(
    ("name", "params", "value"),
    [
        ("constant", {"value": 0.1}, 0.1),
        ("uniform", {"low": 0.1, "high": 0.1}, 0.1),
        ("lognormal", {"median": 0.1, "sigma": 0}, 0.1),
        ("empirical", {"values": [0.1] * 7}, 0.1),
        ("empirical", {"values": [0.1]}, 0.1),
    ],
)
def test_of_one_value_only_the_least_is_the_mean_to_the_bit(name, params, value):
    found = registry.build(name, params)
    assert found.least == found.mean == found.quantile(0.5) == found.quantile(MAX_U) == value


@pytest.mark.parametrize("found", [built(label) for label in LAWS])
def test_of_several_values_the_least_is_below_the_mean(found):
    assert found.least < found.mean


@pytest.mark.parametrize("shape", [0.5, 1 - 1e-9, 1.0, 1 + 1e-9, 3.0])
def test_the_mean_of_a_bounded_power_law_is_the_integral_of_its_quantiles(shape):
    found = registry.build("pareto", {"least": 2, "shape": shape, "most": 300})

    def share_by_logarithm(s):  # u = 1 − e^(−s): the tail is too thin to be found between 0 and 1
        return found.quantile(-math.expm1(-s)) * math.exp(-s)

    integral, _ = scipy.integrate.quad(share_by_logarithm, 0, 36, epsabs=1e-9, limit=200)
    assert found.mean == pytest.approx(integral, rel=1e-7)
    assert found.quantile(MAX_U) <= 300


def test_a_power_law_without_end_may_have_no_mean():
    assert registry.build("pareto", {"least": 2, "shape": 1}).mean == math.inf
    assert registry.build("pareto", {"least": 2, "shape": 1, "most": 4}).mean == pytest.approx(4 * math.log(2))


def test_measured_values_are_joined_by_lines():
    found = registry.build("empirical", {"values": [10, 0, 20]})
    assert [found.quantile(u) for u in (0.05, 0.25, 0.5, 0.75, 0.95)] == pytest.approx([1, 5, 10, 15, 19])
    uneven = registry.build("empirical", {"values": [0, 0, 0, 30]})
    assert uneven.mean == pytest.approx(5)  # a third of the time on the way from 0 to 30
    assert uneven.quantile(5 / 6) == pytest.approx(15)


@pytest.mark.parametrize("text", ["3\n1\n2\n", "latency_s\n3\n1\n2\n", '\ufeff"3"\n\n1\n2'])
def test_a_file_of_one_column_is_as_good_as_a_list(tmp_path, text):
    path = tmp_path / "measured.csv"
    path.write_text(text, encoding="utf-8")
    found = registry.build("empirical", {"file": str(path)})
    assert (found.least, found.mean, found.quantile(0.75)) == (1, 2, 2.5)


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("1\ntwo\n", r":2: .*0 to 1e\+15, got 'two'"),
        ("s\n-1\n", r":2: expected one number .* got '-1'"),
        ("-1\n", r":1: expected one number .* got '-1'"),
        ("1\ninf\n", r":2: expected one number .* got 'inf'"),
        ("1\nnan\n", r":2: expected one number .* got 'nan'"),
        ("1,2\n3,4\n", r":2: expected one number .* got '3,4'"),
        ("s\n", ": no value in it"),
        ("", ": no value in it"),
    ],
)
def test_what_is_wrong_in_a_file_is_said_with_its_line(tmp_path, text, complaint):
    path = tmp_path / "measured.csv"
    path.write_text(text)
    with pytest.raises(BadParameterError, match=rf"measured\.csv{complaint}"):
        registry.build("empirical", {"file": str(path)})


def test_a_file_that_is_not_there_or_no_text_is_refused(tmp_path):
    with pytest.raises(BadParameterError, match=r"none\.csv: .*No such file"):
        registry.build("empirical", {"file": str(tmp_path / "none.csv")})
    (tmp_path / "bytes.csv").write_bytes(b"1\n\xff\n")
    with pytest.raises(BadParameterError, match=r"bytes\.csv: .*UTF-8.* byte 2"):
        registry.build("empirical", {"file": str(tmp_path / "bytes.csv")})


@pytest.mark.parametrize(
    ("name", "params", "complaint"),
    [
        ("uniform", {"low": 2, "high": 1}, r"high .*low = 2, got 1"),
        ("pareto", {"least": 2, "shape": 1, "most": 2}, r"most .*least = 2, got 2"),
        ("empirical", {}, "values or file, got neither"),
        ("empirical", {"values": [1], "file": "x"}, "values or file, got both"),
        ("empirical", {"values": [1, -1]}, "parameter 'values"),
        ("exponential", {"mean": 0}, "parameter 'mean'"),
        ("exponential", {"mean": math.inf}, "finite"),
        ("exponential", {"men": 1}, "did you mean 'mean'"),
        ("constant", {"value": -1}, "parameter 'value'"),
        ("normal", {"mean": 1, "std": 0}, "parameter 'std'"),
    ],
)
def test_wrong_parameters_are_refused(name, params, complaint):
    with pytest.raises(BadParameterError, match=complaint):
        registry.check(name, params)


parts = st.lists(st.integers(-(2**70), 2**70) | st.text(max_size=5), max_size=4)


@given(seed=st.integers(0, 2**63), one=parts, other=parts)
def test_the_same_names_give_the_same_number_and_others_another(seed, one, other):
    u = uniform_of(seed, *one)
    assert 0 < u < 1
    assert u == uniform_of(seed, *one)
    assert u != uniform_of(seed + 1, *one)
    if one != other:
        assert u != uniform_of(seed, *other)


def test_numbers_and_their_names_differ_and_names_do_not_run_together():
    assert len({uniform_of(1, *names) for names in [(1,), ("1",), ("a", "b"), ("ab",), ("a", "b", ""), ()]}) == 6


def test_numbers_are_the_same_on_every_machine():
    assert uniform_of(7, "latency", 3, 4) == 0.650368751073885


@pytest.mark.parametrize("part", [True, 1.0, None, b"x"])
def test_other_things_are_no_names(part):
    with pytest.raises(TypeError, match=f"names are int or str, not {type(part).__name__}"):
        uniform_of(1, part)


def test_numbers_are_uniform():
    numbers = [uniform_of(1, "test", i) for i in range(5000)]
    assert scipy.stats.kstest(numbers, "uniform").pvalue > 0.01


@pytest.mark.parametrize(("digest", "expected"), [(b"\0" * 8, 2.0**-53), (b"\xff" * 8, 1 - 2.0**-53)])
def test_the_extremes_are_not_0_and_1(digest, expected):
    with patch.object(distributions, "blake2b") as blake2b:
        blake2b.return_value.digest.return_value = digest
        assert uniform_of(1) == expected
    assert 0 < expected < 1


def test_a_draw_is_the_quantile_of_its_number():
    law = registry.build("exponential", {"mean": 3})
    assert draw(law, 5, "step", 1, 2) == law.quantile(uniform_of(5, "step", 1, 2))


def test_draws_have_the_mean_of_their_law():
    for name, params in [("weibull", {"scale": 2, "shape": 0.8}), ("normal", {"mean": 1, "std": 1})]:
        law = registry.build(name, params)
        assert sum(draw(law, 1, "x", i) for i in range(5000)) / 5000 == pytest.approx(law.mean, rel=0.05)
