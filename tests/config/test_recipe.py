"""A method by its name: one line in the file, the same swarm as with all its pieces written out."""

import hashlib
import re
from pathlib import Path

import msgspec
import pytest

from aggregation.recipes import RECIPES
from netsim.scenario.reading import read_scenario, scenario_hash, scenario_of, with_settings
from peer.config.reading import read_swarm_file, settings_of
from peer.config.recipes import IN_SWARM
from peer.config.swarm_file import SwarmFile, canonical, read_canonical, swarm_id
from peer.config.template import swarm_toml
from peer.errors import ConfigError
from peer.planning.checks import check_components
from tests.wording import mentions
from topology.registry import ComponentSpec

HEAD = 'name = "x"\ntask = { name = "digits-mlp" }\n'
MONNA = """[method]
step = { name = "momentum", lr = 0.75, beta = 0.99, hold = 50, weight_decay = 1e-4 }
mixer = { name = "nna", f = 5 }
"""


def read(folder: Path, text: str, head: str = HEAD) -> SwarmFile:
    path = folder / "swarm.toml"
    path.write_text(head + text)
    return read_swarm_file(path)


@pytest.mark.parametrize(
    ("by_name", "written_out"),
    [
        ('recipe = "monna"', MONNA),
        ('recipe = "d-psgd"', ""),
        ('recipe = "monna"\nmethod.mixer.f = 1', MONNA.replace("f = 5", "f = 1")),
        ('recipe = "monna"\nmethod.mixer.name = "median"', MONNA.replace('"nna", f = 5', '"median"')),
        ('recipe = "ad-psgd"\nprotocol.rate = 2', 'recipe = "ad-psgd"\nprotocol = { name = "pairs", rate = 2 }'),
        ('recipe = "modest"', 'protocol = { name = "modest" }'),
    ],
)
def test_a_name_and_its_pieces_make_one_swarm(tmp_path: Path, by_name: str, written_out: str) -> None:
    swarm = read(tmp_path, by_name)
    assert canonical(swarm) == canonical(read(tmp_path, written_out))
    assert read_canonical(canonical(swarm)) == msgspec.structs.replace(swarm, recipe="")


def test_the_method_changes_with_one_line_of_the_file_that_is_written(tmp_path: Path) -> None:
    """Other settings beside it hold."""
    swarm = read(tmp_path, 'recipe = "dfedsam-mgs"\nmethod.batch_size = 7')
    text = swarm_toml(swarm)
    assert swarm_id(read(tmp_path, text, "")) == swarm_id(swarm)
    changed = read(tmp_path, text.replace('"dfedsam-mgs"', '"a2cid2"'), "")
    assert changed == read(tmp_path, 'recipe = "a2cid2"\nmethod.batch_size = 7\nrounds.interval_s = 0.0')
    assert (changed.protocol.name, changed.method.algorithm.name, changed.method.gossip_steps) == ("pairs", "acid", 1)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('recipe = "mona"', "recipe: … 'mona'; did you mean 'monna'"),
        ("recipe = 3", "recipe = 3: write text in quotes"),
        (
            'recipe = "dadao"\nmethod.algorithm.mu = 1',
            "'dadao' … set method.algorithm.smoothness",
        ),
        ('recipe = "monna"\nmethod.mixer = "nna"', 'method.mixer = "nna": write method.mixer = { name = "nna" }'),
        ('recipe = "monna"\nmethod.mixer.g = 1', "method.mixer: … no parameter 'g'"),
        (
            'recipe = "a2cid2"\nprotocol = { name = "rounds" }',
            "'acid' … 'rounds' … (see recipe 'a2cid2')",
        ),
        (
            'recipe = "dfedsam-mgs"\nprotocol = { name = "modest" }',
            "'modest' … leave it out (see recipe 'dfedsam-mgs')",
        ),
    ],
)
def test_what_does_not_fit_costs_one_line(tmp_path: Path, text: str, line: str) -> None:
    with pytest.raises(ConfigError) as caught:
        check_components(read(tmp_path, text), tmp_path / "swarm.toml")
    assert str(caught.value).startswith(f"{tmp_path / 'swarm.toml'}: ")
    assert mentions(str(caught.value), line)
    assert "\n" not in str(caught.value)


def test_scenarios_have_the_same_line(tmp_path: Path) -> None:
    (tmp_path / "s.toml").write_text('name = "x"\nrecipe = "monna"\n[method]\nbatch_size = 24\nmixer = { f = 1 }\n')
    by_name = read_scenario(tmp_path / "s.toml")
    assert by_name.method.mixer == ComponentSpec("nna", {"f": 1})
    assert scenario_hash(by_name) == scenario_hash(msgspec.structs.replace(by_name, recipe=""))
    other = with_settings(by_name, {"recipe": "noloco"})
    assert (other.protocol.name, other.method.step.name, other.method.batch_size) == ("pairs", "adam", 24)


def test_recipes_never_change() -> None:
    """A swarm file may name one: with another meaning, those who updated would be in another swarm than the others.

    A better one gets a name of its own.
    """
    made = {}
    for name, entry in sorted(RECIPES.items()):
        composition = msgspec.to_builtins(entry.composition) | {"mixers": {}}  # the first release had this field
        if composition["step_count"] is None:  # it came after the first release
            del composition["step_count"]
        said = msgspec.json.encode([composition, entry.protocol], order="sorted")
        made[name] = hashlib.sha256(said).hexdigest()[:12]
    assert made == FROZEN


FROZEN = {
    "a2cid2": "781e75a91770",
    "accelerated-gossip": "9232177bc538",
    "ad-psgd": "2baa718382c2",
    "adloco": "a59d2ad1d022",
    "apfl": "3552bdfe441c",
    "balance": "c9c1dfe4572c",
    "beer": "dadc1346008d",
    "bridge": "e25740a02ccf",
    "bristle": "a30093805457",
    "choco-sgd": "3618783759a0",
    "clipped-gossip": "03bb2dfab796",
    "co2": "ebd39a661d1a",
    "d-psgd": "c6a438213469",
    "d2": "2965e6beae5a",
    "dadao": "c1eb940e901c",
    "demo": "a9e3c6ee34c6",
    "des-loc": "7a5d03ed8393",
    "dfedavgm": "d1ca1c00021d",
    "dfedsam": "4f1abbe1f466",
    "dfedsam-mgs": "8716676f0ac4",
    "dgc": "17f522efa0ed",
    "diloco": "aaee53f61fcd",
    "dilocox": "21ca1c888bfb",
    "distributed-lion": "8d81934a9bc7",
    "eager-diloco": "8bde3300ff9c",
    "epidemic-learning": "be27d2ca7345",
    "extra": "8dad5fd4d8fd",
    "fedadam": "f7bb2f16d72d",
    "fedau": "46c1de1a1da1",
    "fedcac": "9a45438008ae",
    "fedcompass": "34b7d5a8a8e6",
    "fedspeed": "206776530951",
    "fixing-by-mixing": "11006bba3164",
    "frl": "b7ecc0f16aa5",
    "g-rank": "be27d2ca7345",
    "gossip-learning": "42fee9583888",
    "gradient-tracking": "4619b351c670",
    "hops": "c6a438213469",
    "knfu": "6cdf3ba2aa0f",  # what files had to give has values now, which theirs replace
    "modest": "c2db20745cae",
    "monna": "abf9d6446f5b",
    "mt-dao": "bbee58ba1dbe",
    "network-lasso": "7dea0fe4b7d6",
    "noloco": "1a8a314b7794",
    "one-bit-adam": "d25bff889630",
    "one-byte-zo": "671ab37175d5",
    "pbt": "fa890be3efc6",
    "prototypes": "ed9db263f644",
    "qgm": "749b61e94bec",
    "qsr": "5e7aade0382b",
    "sgp": "8b2b37660491",
    "slowmo": "53175be754a4",
    "streaming-diloco": "e370761b7c30",
    "ubar": "a8fc51f21023",
    "update-clustering": "44dd35f38d69",
    "vc-average": "1542b273d32e",
    "vra-dgt": "7b9c99265f64",
}


def test_what_a_recipe_sets_further_is_for_new_swarms_and_scenarios_only(tmp_path: Path) -> None:
    """A released swarm file that names the recipe keeps its id, and its peers their neighbours."""
    named = {"name": "s", "task": {"name": "digits-mlp"}, "recipe": "epidemic-learning"}
    assert settings_of(named, SwarmFile, "old").sampler == ComponentSpec("static")
    new = settings_of(named, SwarmFile, "new", places=IN_SWARM)
    assert new.sampler == ComponentSpec("epidemic-local")
    (tmp_path / "swarm.toml").write_text(swarm_toml(new))
    assert swarm_id(read_swarm_file(tmp_path / "swarm.toml")) == swarm_id(new)


def test_what_a_file_says_holds_against_what_a_recipe_sets_further() -> None:
    named = {"name": "s", "task": {"name": "digits-mlp"}, "recipe": "vc-average"}
    kept = settings_of(named, SwarmFile, "new", places=IN_SWARM).method
    assert (kept.step.params["keep"], kept.batch_size) == (True, 64)
    for step, expected in [({"keep": False}, False), ({"name": "sgd", "momentum": 0.5}, None)]:
        own = {**named, "method": {"step": step, "batch_size": 8}}
        changed = settings_of(own, SwarmFile, "new", places=IN_SWARM).method
        assert (changed.step.params.get("keep"), changed.batch_size) == (expected, 8)


def test_another_recipe_takes_the_sampler_of_the_old_one_along() -> None:
    scenario = scenario_of({"name": "s", "recipe": "epidemic-learning", "peers": {"count": 8}}, "s.toml")
    assert scenario.topology.sampler == ComponentSpec("epidemic-local")
    assert with_settings(scenario, {"recipe": "d-psgd"}).topology.sampler == ComponentSpec("static")
    assert with_settings(scenario, {"recipe": "gossip-learning"}).topology.sampler.params == {"count": 1}


def test_new_swarms_can_follow_every_recipe_that_depends_on_no_problem(tmp_path: Path) -> None:
    """With all that their papers set, spelled out."""
    refused = {}
    for name, entry in RECIPES.items():
        if not entry.to_give:
            named = {"name": "s", "task": {"name": "digits-mlp"}, "recipe": name}
            swarm = settings_of(named, SwarmFile, "new", places=IN_SWARM)
            (tmp_path / "swarm.toml").write_text(swarm_toml(swarm))
            assert swarm_id(read_swarm_file(tmp_path / "swarm.toml")) == swarm_id(swarm)
            try:
                check_components(swarm, tmp_path / "swarm.toml")
            except ConfigError as error:
                refused[name] = str(error)
    assert not refused


def test_a_recipe_brings_its_graph_to_scenarios_and_takes_it_along() -> None:
    scenario = scenario_of({"name": "s", "recipe": "monna", "peers": {"count": 26}}, "s.toml")
    assert (scenario.topology.family, scenario.method.local_steps) == (ComponentSpec("complete"), 1)
    other = with_settings(scenario, {"recipe": "noloco"})
    assert (other.topology.family, other.method.local_steps) == (ComponentSpec("regular", {"degree": 4}), 50)
    own = scenario_of({"name": "s", "recipe": "monna", "topology": {"family": {"name": "ring"}}}, "s.toml")
    assert own.topology.family == ComponentSpec("ring")


def test_a_recipe_may_set_the_quorum() -> None:
    scenario = scenario_of({"name": "s", "recipe": "distributed-lion", "peers": {"count": 8}}, "s.toml")
    assert scenario.rounds.quorum == 1.0
    assert with_settings(scenario, {"recipe": "d-psgd"}).rounds.quorum == 0.75


def test_what_does_not_go_with_an_algorithm_is_refused_in_one_line() -> None:
    swarm = settings_of({"name": "s", "task": {"name": "digits-mlp"}, "recipe": "one-byte-zo"}, SwarmFile, "s")
    check_components(swarm, Path("s"))
    for changes, reason in (
        ({"step": ComponentSpec("sgd")}, 'set method.step = { name = "zeroth-order", directions = 8 }'),
        ({"step": ComponentSpec("zeroth-order", {"directions": 1})}, "directions = 8"),
        ({"outer": ComponentSpec("slowmo")}, "leave method.outer out"),
        ({"codec": ComponentSpec("block-quant")}, "leave the codec out"),
    ):
        method = msgspec.structs.replace(swarm.method, **changes)
        with pytest.raises(ConfigError, match=re.escape(reason)):
            check_components(msgspec.structs.replace(swarm, method=method), Path("s"))
