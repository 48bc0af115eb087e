"""A user's module with the name of one of our packages gets an error that names it."""

import sys
from pathlib import Path

import pytest

import murmuration
from murmuration.name_clash import FOR_TRAINING, check_packages


@pytest.mark.parametrize(
    ("name", "file", "named"),
    [("peer", "peer.py", "peer.py"), ("topology", "topology/__init__.py", "topology"), ("netsim", "netsim.py", "")],
)
def test_the_error_names_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, file: str, named: str):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, name, raising=False)
    with pytest.raises(ImportError, match=f"Rename {tmp_path / (named or file)},"):
        murmuration.simulate("demo")
    if named:
        with pytest.raises(ImportError, match="Rename"):
            murmuration.join(None, samples=1)
    else:
        check_packages(FOR_TRAINING)  # training needs no simulator
