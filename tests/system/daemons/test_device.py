"""`murmuration.Device` with real daemons: two sites, from data frames to one model."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
import pytest
import torch

from murmuration import ConfigError, Device, MurmurationError
from tests.manual import ROOT
from tests.waiting import OTHERS_GUARD_S

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

LISTEN = ["/ip4/127.0.0.1/tcp/0"]


def patients(site: str) -> pd.DataFrame:
    frame = pd.read_csv(ROOT / "examples" / "heart" / f"{site}.csv")
    return frame.assign(disease=(frame["disease"] == "yes").astype(int))


def test_two_sites_end_with_the_same_model(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="illness"):
        Device.create(tmp_path / "north", data=patients("cleveland"), target="illness")
    assert list(tmp_path.iterdir()) == []

    north = Device.create(tmp_path / "north", patients("cleveland"), target="disease", start_members=2, listen=LISTEN)
    with north.running():
        with pytest.raises(MurmurationError, match="north is already running"):
            Device(north.folder).start()
        north.set("rounds.total", 10)
        south = Device.join(north.invite(), tmp_path / "south", patients("budapest"), listen=LISTEN)
        with south.running():
            versions = [device.wait(members=2, timeout=OTHERS_GUARD_S) for device in (north, south)]
            assert len(north.peers()) == 2
            Device(south.folder).stop()
    with pytest.raises(MurmurationError, match=r"north is not running\. Start it: murmuration run"):
        north.wait()

    assert versions[0].hash == versions[1].hash == south.versions()["hash"].item()
    assert north.history()["round"].max() >= 10
    assert all(map(torch.equal, north.model().parameters(), south.model(version=1).parameters()))
    test = patients("test").iloc[::-2]
    answers = north.predict(test.drop(columns="disease"))
    accuracy = (answers["label"] == test["disease"]).mean()
    assert accuracy > 0.7  # the larger class has 55 %
    assert north.evaluate(test)["value"].item() == pytest.approx(accuracy)
    assert answers.attrs["version"] == 1
    with pytest.raises(ConfigError, match="version 2"):
        north.predict(test, version=2)
