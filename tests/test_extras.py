"""Without a package that only some commands need: one line, at once, with the command that helps."""

import importlib.metadata
import importlib.util
import re
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from peer import errors
from peer.cli.main import exit_code_of
from peer.errors import ConfigError
from tests.wording import mentions

PROJECT = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]


@pytest.fixture
def hide(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    def hide(*modules: str) -> None:
        for name in modules:
            monkeypatch.setitem(sys.modules, name, None)

    return hide


@pytest.mark.parametrize(
    ("command", "missing", "packages"),
    [
        ("demo", ["torch", "sklearn", "matplotlib"], "torch scikit-learn matplotlib"),
        ("demo", ["sklearn"], "scikit-learn"),
        ("swarm new a --data a.csv -y", ["torch", "sklearn", "pyarrow"], "torch scikit-learn pyarrow"),
        ("swarm new a --data a.csv --epsilon 3 -y", ["sklearn", "opacus"], "scikit-learn opacus"),
        ("swarm new a --data a.csv --task text -y", ["transformers", "peft", "PIL"], "transformers peft pillow"),
        ("sim demo", ["torch", "sklearn", "pyarrow", "matplotlib"], "torch pyarrow scikit-learn matplotlib"),
        ("sim demo", ["pyarrow"], "pyarrow"),
        ("sim demo --no-report --dask local", ["matplotlib", "distributed"], "distributed"),
        ("sweep demo --over links.loss=[0.1]", ["pyarrow"], "pyarrow"),
        ("sweep demo --over links.loss=[0.1] --dask tcp://127.0.0.1:1", ["torch", "distributed"], "distributed"),
        ("emulate demo", ["torch", "pyarrow"], "torch pyarrow"),
        ("report runs", ["pyarrow", "matplotlib"], "pyarrow matplotlib"),
    ],
)
def test_a_command_names_all_that_it_lacks(
    command: str,
    missing: list[str],
    packages: str,
    hide: Callable[..., None],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    hide(*missing)
    monkeypatch.chdir(tmp_path)
    assert exit_code_of(command.split()) == 2
    said = capsys.readouterr()
    assert re.fullmatch(rf"murmuration: .* not installed here; run: .*pip install (\S+ )*?{packages}\n", said.err)
    assert said.out == ""
    assert list(tmp_path.iterdir()) == []


def test_an_import_that_fails_later_says_the_same(
    hide: Callable[..., None], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("netsim.experiments.running.need_packages", lambda *_, **__: None)
    monkeypatch.setattr("netsim.experiments.running.run_with_progress", lambda *_, **__: __import__("pyarrow.parquet"))
    hide("pyarrow")
    assert exit_code_of(["sim", "demo"]) == 2
    assert mentions(capsys.readouterr().err, "murmuration: pyarrow … not installed … run:")


def test_every_package_of_an_extra_is_known() -> None:
    named = [re.split(r"[^\w-]", line)[0] for lines in PROJECT["optional-dependencies"].values() for line in lines]
    assert {name for name in named if name != PROJECT["name"]} == set(errors.PACKAGES.values())
    installed = importlib.metadata.packages_distributions()
    for module, package in errors.PACKAGES.items():
        providers = installed.get(module, [package])
        assert package in [name.lower().removesuffix("-skinny") for name in providers]  # `make slow` has mlflow-skinny


def test_what_is_there_is_not_complained_about() -> None:
    errors.need("json", "pathlib")
    with pytest.raises(ConfigError, match=r"a_b, a_c and a_d .*run: .* a_b a_c a_d"):
        errors.need("json", "a_b", "a_c", "a_b", "a_d")
