from pathlib import Path

import msgspec
import pytest

from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings, SwarmFile, example_swarm
from peer.errors import ConfigError
from peer.planning.checks import check_components
from tests.wording import mentions
from topology.registry import ComponentSpec

FILE = Path("swarm.toml")
CHOCO = MethodSettings(algorithm=ComponentSpec("choco"))
ROUNDS = RoundSettings(total=5, start_members=3)
SECRET = {"group": True, "secret": True}


def with_(**changes: object) -> SwarmFile:
    return msgspec.structs.replace(example_swarm(), **changes)


def test_the_example_is_fine() -> None:
    check_components(example_swarm(), FILE)


@pytest.mark.parametrize(
    ("swarm", "line"),
    [
        (
            with_(topology=ComponentSpec("regula")),
            "swarm.toml: topology: … 'regula'; did you mean 'regular'",
        ),
        (
            with_(topology=ComponentSpec("regular", {"degre": 4})),
            "swarm.toml: topology: … 'degre'; did you mean 'degree'",
        ),
        (with_(task=ComponentSpec("digit-mlp")), "swarm.toml: task: … 'digit-mlp'; did you mean 'digits-mlp'"),
        (with_(task=ComponentSpec("digits-mlp", {"hiden": 3})), "swarm.toml: task: … no parameter 'hiden'"),
        (with_(method=MethodSettings(step=ComponentSpec("sdg"))), "swarm.toml: method.step: unknown local step 'sdg'"),
        (with_(method=MethodSettings(mixer=ComponentSpec("liner"))), "swarm.toml: method.mixer: unknown mixer 'liner'"),
        (with_(method=MethodSettings(weights=ComponentSpec("x"))), "swarm.toml: method.weights: unknown weights 'x'"),
        (
            with_(method=MethodSettings(step=ComponentSpec("sgd", {"lrr": 1.0}))),
            "swarm.toml: method.step: … 'lrr'; did you mean 'lr'",
        ),
        (
            with_(method=MethodSettings(step=ComponentSpec("sgd", {"lr": "fast"}))),
            "swarm.toml: method.step: … 'lr': expected float, got str",
        ),
        (
            with_(protocol=ComponentSpec("modest"), method=MethodSettings(mixer=ComponentSpec("median"))),
            "swarm.toml: method.mixer: … 'modest' … leave it out",
        ),
        (
            with_(protocol=ComponentSpec("modest"), rounds=RoundSettings(patience=200)),
            "swarm.toml: rounds.patience: … 'modest' … leave it out",
        ),
        (
            with_(
                protocol=ComponentSpec("pairs", {"gradients_at": "end"}),
                method=MethodSettings(algorithm=ComponentSpec("ad-psgd")),
            ),
            "swarm.toml: protocol: gradients_at: … steps",
        ),
        (
            with_(
                protocol=ComponentSpec("pairs"),
                method=MethodSettings(algorithm=ComponentSpec("dadao", {"mu": 0.1, "smoothness": 1.0}), local_steps=5),
            ),
            "swarm.toml: protocol: … 'dadao' … set method.local_steps = 1",
        ),
        (
            with_(protocol=ComponentSpec("rounds", {"schedule": {"name": "every", "rounds": 3}}), method=CHOCO),
            "swarm.toml: method.algorithm: … 'choco' … each round: leave",
        ),
        (
            with_(protocol=ComponentSpec("rounds", {"group": True}), rounds=RoundSettings(total=5), method=CHOCO),
            "swarm.toml: method.algorithm: group … 'choco'",
        ),
        (
            with_(protocol=ComponentSpec("rounds", {"secret": True}), rounds=ROUNDS),
            "swarm.toml: protocol: secret … set group = true",
        ),
        (
            with_(protocol=ComponentSpec("rounds", {**SECRET, "merge": 3}), rounds=ROUNDS),
            "swarm.toml: protocol: secret: merge … leave it out",
        ),
        (
            with_(
                protocol=ComponentSpec("rounds", {**SECRET, "schedule": {"name": "every", "first": 4}}), rounds=ROUNDS
            ),
            "swarm.toml: protocol: secret: … schedule … round 4",
        ),
        (
            with_(
                protocol=ComponentSpec("rounds", SECRET),
                rounds=ROUNDS,
                method=MethodSettings(mixer=ComponentSpec("trimmed-mean", {"f": 1})),
            ),
            "swarm.toml: protocol: secret: method.mixer … leave it out",
        ),
        (
            with_(protocol=ComponentSpec("rounds", SECRET), rounds=RoundSettings(total=5, start_members=2)),
            "swarm.toml: protocol: secret: … fewer than 3 members",
        ),
        (
            with_(method=msgspec.structs.replace(CHOCO, codec=ComponentSpec("block-quant"))),
            "swarm.toml: method.codec: … 'choco' … leave this one out",
        ),
    ],
)
def test_a_wrong_piece_is_named_with_its_setting(swarm: SwarmFile, line: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_components(swarm, FILE)
    assert mentions(str(caught.value), line)
    assert "\n" not in str(caught.value)


def test_a_secret_merge_goes_with_a_schedule_that_leaves_all_rounds_out() -> None:
    late = {"name": "every", "first": 1_000_000}
    for schedule in ({}, {"schedule": late}):
        check_components(with_(protocol=ComponentSpec("rounds", {**SECRET, **schedule}), rounds=ROUNDS), FILE)


def test_a_relay_needs_the_topology_only() -> None:
    check_components(with_(task=ComponentSpec("somebody-elses")), FILE, trains=False)
    with pytest.raises(ConfigError):
        check_components(with_(topology=ComponentSpec("somebody-elses")), FILE, trains=False)


@pytest.mark.parametrize(
    ("changes", "method", "why"),
    [
        ({"protocol": ComponentSpec("modest")}, {}, "protocol 'modest'"),
        ({}, {"algorithm": ComponentSpec("choco")}, "algorithm 'choco'"),
        ({}, {"algorithm": ComponentSpec("frl")}, "algorithm 'frl' sends no models"),
        ({}, {"mixer": ComponentSpec("update-clustering")}, "mixer 'update-clustering' compares"),
        ({}, {"codec": ComponentSpec("top-k")}, "codec 'top-k' omits parameters"),
        ({"task": ComponentSpec("script")}, {}, "a script"),
    ],
)
def test_first_weights_are_common_where_a_method_counts_on_it(changes: dict, method: dict, why: str) -> None:
    check_components(with_(method=MethodSettings(**method), **changes), FILE)
    with pytest.raises(ConfigError) as caught:
        check_components(with_(method=MethodSettings(first_weights="own", **method), **changes), FILE)
    assert str(caught.value).startswith(f"swarm.toml: method.first_weights: {why}")
    assert str(caught.value).endswith(": leave first_weights out")


def test_peers_may_begin_with_weights_of_their_own() -> None:
    for codec in (None, ComponentSpec("random-k"), ComponentSpec("block-quant")):
        check_components(with_(method=MethodSettings(first_weights="own", codec=codec)), FILE)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"task": ComponentSpec("script")}, "a script"),
        ({"privacy": PrivacySettings(noise=1.0)}, "noise is added"),
        ({"method": MethodSettings(contribution=ComponentSpec("cosine"))}, "contribution scores need the model"),
        (
            {"method": MethodSettings(algorithm=ComponentSpec("gradient-tracking"))},
            "algorithm 'gradient-tracking' needs each mix",
        ),
        ({"method": MethodSettings(algorithm=ComponentSpec("choco"))}, "algorithm 'choco' needs each mix"),
    ],
)
def test_local_steps_wait_for_the_mixing_that_they_go_by(changes: dict, why: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_components(with_(protocol=ComponentSpec("rounds", {"overlap": 0.5}), **changes), FILE)
    assert str(caught.value).startswith(f"swarm.toml: protocol: {why}")
    assert str(caught.value).endswith(": leave overlap out")
