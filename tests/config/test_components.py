"""Rules for privacy, scripts and wrappers."""

from pathlib import Path
from typing import Any

import pytest

from netsim.scenario.reading import scenario_of
from peer.config.components import check_script, run_command
from peer.config.peer_file import PeerFile, TrainSettings
from peer.config.reading import settings_of
from peer.config.swarm_file import MethodSettings, PrivacySettings, SwarmFile, canonical, swarm_id
from peer.errors import ConfigError
from peer.planning.checks import check_components
from topology.registry import ComponentSpec

PLAIN = SwarmFile(name="d", task=ComponentSpec("digits-mlp"))
ON = PrivacySettings(noise=1.0)


def check(**tables):
    check_components(
        SwarmFile(name="d", **{"task": ComponentSpec("digits-mlp"), "privacy": ON, **tables}), Path("swarm.toml")
    )


@pytest.mark.parametrize(
    ("tables", "complaint"),
    [
        ({"task": ComponentSpec("script")}, r"a script .*noise"),
        (
            {"protocol": ComponentSpec("pairs"), "method": MethodSettings(algorithm=ComponentSpec("ad-psgd"))},
            "protocol 'pairs' sends",
        ),
        (
            {"method": MethodSettings(algorithm=ComponentSpec("gradient-tracking"))},
            "algorithm 'gradient-tracking' may reveal",
        ),
        ({"method": MethodSettings(mixer=ComponentSpec("loss-weighted"))}, "mixer 'loss-weighted' looks at"),
        ({"method": MethodSettings(mixer=ComponentSpec("bristle"))}, "mixer 'bristle' looks at"),
        ({"method": MethodSettings(contribution=ComponentSpec("fedce"))}, "contribution score 'fedce' looks at"),
    ],
)
def test_what_noise_does_not_hide_is_refused(tables, complaint):
    with pytest.raises(ConfigError, match=f"^swarm.toml: privacy: {complaint}"):
        check(**tables)
    check(**tables, privacy=PrivacySettings())


@pytest.mark.extra
def test_models_alone_can_be_hidden():
    for method in (
        MethodSettings(),
        MethodSettings(algorithm=ComponentSpec("choco")),
        MethodSettings(codec=ComponentSpec("top-k")),
    ):
        check(method=method)


def test_it_is_a_part_of_the_swarms_id_only_where_it_is_on():
    assert swarm_id(SwarmFile(name="d", task=ComponentSpec("digits-mlp"), privacy=PrivacySettings())) == swarm_id(PLAIN)
    assert swarm_id(SwarmFile(name="d", task=ComponentSpec("digits-mlp"), privacy=ON)) != swarm_id(PLAIN)


TRAIN = ("python", "train.py")
SCRIPTS = SwarmFile(name="a", task=ComponentSpec("script"))
DIGITS = SwarmFile(name="a", task=ComponentSpec("digits-mlp"))
RELAY = PeerFile(train=TrainSettings(enabled=False))


@pytest.mark.parametrize(
    ("method", "line"),
    [
        (MethodSettings(step=ComponentSpec("adam")), r"s.toml: method: step 'adam'.*own optimizer"),
        (MethodSettings(algorithm=ComponentSpec("qgm")), "s.toml: method: algorithm 'qgm' changes gradients"),
    ],
)
def test_what_a_script_does_itself_is_not_agreed_on(method: MethodSettings, line: str) -> None:
    check_components(SwarmFile(name="a", task=ComponentSpec("digits-mlp"), method=method), Path("s.toml"))
    with pytest.raises(ConfigError, match=line):
        check_components(SwarmFile(name="a", task=ComponentSpec("script"), method=method), Path("s.toml"))


@pytest.mark.parametrize(
    ("script", "peer", "swarm", "line"),
    [
        ((), PeerFile(), SCRIPTS, "murmuration run a -- python train.py"),
        (TRAIN, PeerFile(), DIGITS, "task 'digits-mlp' needs no script"),
        (TRAIN, RELAY, SCRIPTS, "this device does not train"),
    ],
)
def test_a_script_where_there_is_none_to_be_and_the_other_way_round(
    script: tuple[str, ...], peer: PeerFile, swarm: SwarmFile, line: str
) -> None:
    with pytest.raises(ConfigError, match=line):
        check_script(script, peer, swarm, Path("a"))


def test_who_fits_is_let_through() -> None:
    for script, peer, swarm in ((TRAIN, PeerFile(), SCRIPTS), ((), RELAY, SCRIPTS), ((), PeerFile(), DIGITS)):
        check_script(script, peer, swarm, Path("a"))
    assert run_command(Path("a"), RELAY, SCRIPTS) == "murmuration run a"


TOP_K = {"name": "top-k", "ratio": 0.05}


def swarm(method: dict[str, Any], **tables: object) -> SwarmFile:
    given = {"name": "digits", "task": {"name": "digits-mlp"}, "method": method, **tables}
    return settings_of(given, SwarmFile, "swarm.toml")


@pytest.mark.parametrize(
    ("codec", "algorithm"),
    [
        ({"name": "ef21"}, {}),
        ({"name": "ef21", "codec": TOP_K, "gamma": 0.2}, {"codec": TOP_K, "gamma": 0.2}),
        (
            {"name": "econtrol", "eta": 0.1, "codec": TOP_K},
            {"codec": TOP_K, "wrapper": {"name": "econtrol", "eta": 0.1}},
        ),
    ],
)
def test_it_stands_for_the_algorithm_that_keeps_copies(codec: dict[str, Any], algorithm: dict[str, Any]) -> None:
    short, long = swarm({"codec": codec}), swarm({"algorithm": {"name": "choco", **algorithm}})
    assert canonical(short) == canonical(long)
    assert short.method.codec is None
    tables = {"name": "s", "task": {"name": "digits-mlp"}, "rounds": {"total": 1}}
    scenario = scenario_of({**tables, "method": {"codec": codec}}, "scenario")
    assert scenario.method.algorithm == ComponentSpec("choco", algorithm)
    tracking = swarm({"codec": codec, "algorithm": {"name": "gradient-tracking"}})
    assert tracking.method.algorithm == ComponentSpec("beer", algorithm)


def test_a_recipe_keeps_its_other_pieces() -> None:
    short = swarm({"codec": {"name": "ef21"}}, recipe="slowmo")
    assert short.method.algorithm.name == "choco"
    assert short.method.outer is not None


@pytest.mark.parametrize(
    ("method", "tables", "why"),
    [
        ({"codec": {"name": "dgc"}}, {}, "gradients and progress"),
        ({"codec": {"name": "ef21"}}, {"protocol": {"name": "pairs"}}, r"'pairs'.*independent"),
        ({"codec": {"name": "ef21"}, "algorithm": {"name": "d2"}}, {}, "not with 'd2'"),
        ({"codec": {"name": "ef21"}, "algorithm": {"name": "choco"}}, {}, "already has a codec"),
        (
            {"codec": {"name": "ef21"}, "algorithm": {"name": "gradient-tracking", "reseed_every": 20}},
            {},
            r"'beer'.*'gradient-tracking'.*leave reseed_every out",
        ),
    ],
)
def test_what_makes_no_sense_is_refused_in_a_line(method: dict[str, Any], tables: dict[str, Any], why: str) -> None:
    with pytest.raises(ConfigError, match=why) as refused:
        swarm(method, **tables)
    assert str(refused.value).startswith(f"swarm.toml: method.codec: {method['codec']['name']!r} cannot be used here: ")
    assert "\n" not in str(refused.value)


def test_a_wrapper_that_chooses_entries_needs_a_codec_that_can() -> None:
    given = swarm({"codec": {"name": "gmf", "codec": {"name": "random-k"}}})
    with pytest.raises(ConfigError, match=r"'gmf' needs a codec.*top-k"):
        check_components(given, Path("swarm.toml"))
