"""Versions and a backup that 0.4.0 wrote give the same predictions. Device a was stopped, and b was killed."""

import json
import tarfile
from pathlib import Path

import pandas as pd
import pytest

from murmuration import Device
from peer.cli.main import exit_code_of


@pytest.mark.parametrize(("folder", "chosen", "number"), [("a", None, 1), ("b", 2, 2), ("restored", None, 1)])
def test_a_version_keeps_its_hash_and_its_predictions(tmp_path, monkeypatch, folder, chosen, number):
    """The founder has rolled back from version 2 to version 1."""
    with tarfile.open(Path(__file__).with_name("state-0.4.0.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path)
    assert exit_code_of(["restore", "a.backup", "restored"]) == 0
    device = Device(folder)
    expected = json.loads(Path("expected.json").read_text())["versions"]
    assert device.versions()["hash"].tolist() == [version["hash"] for version in expected]
    answers = device.predict("data/test.csv", chosen)
    pd.testing.assert_frame_equal(answers, pd.read_csv(f"version-{number}.csv"), check_dtype=False, atol=2e-5)
