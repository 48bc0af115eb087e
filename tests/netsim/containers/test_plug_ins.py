"""A written compose project has the scenario's plug-ins, and a run mounts them from where they are."""

import json
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.metadata import distributions

import pytest
import yaml

from netsim.containers.plug_ins import places_of
from netsim.emulation import command
from peer.errors import ConfigError
from tests.netsim.containers.plug_in import halfway  # noqa: F401  a fixture
from tests.netsim.emulation.scenarios import small


@pytest.fixture
def site(halfway, monkeypatch):  # noqa: F811  the fixture
    """The rule imports a package of the user, which has a file of data."""
    monkeypatch.setattr("netsim.containers.engine.user", lambda: "0:0")
    with (halfway / "halfway.py").open("a") as file:
        file.write("\n\ndef later():\n    from my_tables import rows\n")
    (halfway / "my_tables").mkdir()
    for name in ("my_tables/__init__.py", "my_tables/rows.csv", "unused.py"):
        (halfway / name).touch()
    return halfway


def write(folder):
    options = ["--set", "method.mixer=halfway", "--in", "compose", "--write", str(folder / "network")]
    command.emulate([str(small(folder)), *options], standalone_mode=False)
    return folder / "network"


def test_a_written_project_has_the_rule_with_its_modules_and_requirements(site, tmp_path):
    with next(site.glob("*.dist-info/METADATA")).open("a") as file:
        file.write("Requires-Dist: scipy>=1\nRequires-Dist: torch\nRequires-Dist: pytest; extra == 'test'\n")
    network = write(tmp_path)
    text, copy = (network / "compose.yaml").read_text(), network / "plug-ins"
    device = yaml.safe_load(text)["services"]["peer-0001"]
    assert f"./plug-ins:{device['environment']['PYTHONPATH']}:ro" in device["volumes"]
    (package,) = distributions(path=[str(copy)])
    assert package.entry_points["halfway"].group == "murmuration.mixers"
    assert sorted(path.name for path in copy.iterdir() if path.suffix != ".dist-info") == ["halfway.py", "my_tables"]
    assert (copy / "my_tables" / "rows.csv").exists()
    assert "docker build -t murmuration --build-arg PACKAGES=scipy ." in text


def test_compiled_code_is_rejected_before_anything_is_written(site, tmp_path):
    (site / "my_tables" / f"fast{EXTENSION_SUFFIXES[0]}").touch()
    with pytest.raises(ConfigError, match=r"'halfway'.*leave out --write"):
        write(tmp_path)
    assert not (tmp_path / "network").exists()


def test_a_run_mounts_the_project_of_an_editable_plug_in(site, tmp_path):
    origin = {"url": (tmp_path / "my rule").as_uri(), "dir_info": {"editable": True}}
    (next(site.glob("*.dist-info")) / "direct_url.json").write_text(json.dumps(origin))
    (package,) = distributions(path=[str(site)])
    assert places_of(list(package.entry_points)) == [site / "halfway.py", site / "my_tables", tmp_path / "my rule"]
