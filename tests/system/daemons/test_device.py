"""`murmuration.Device` with real daemons: two sites, from data frames to one model."""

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


@pytest.mark.slow
def test_two_sites_end_with_the_same_model(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="illness"):
        Device.create(tmp_path / "north", data=patients("cleveland"), target="illness")
    assert list(tmp_path.iterdir()) == []

    north = Device.create(tmp_path / "north", patients("cleveland"), target="disease", start_members=2, listen=LISTEN)
    with north.running():
        before = north.status()
        again = Device.create(north.folder, patients("cleveland"), listen=LISTEN, target="disease", start_members=2)
        with again.running(), north.running():
            north.start()
        assert (again.status().pid, again.status().swarm_id) == (before.pid, before.swarm_id)
        with pytest.raises(ConfigError, match=r"open it with Device\("):
            Device.create(north.folder, patients("zurich"), target="disease", start_members=2, listen=LISTEN)
        assert len(list(north.folder.glob("data-*"))) == 1
        north.set("rounds.total", 10)
        south = Device.join(north.invite(), tmp_path / "south", patients("budapest"), listen=LISTEN)
        with south.running():
            Device.join(north.invite(), south.folder, patients("budapest"), listen=LISTEN).start()
            versions = [device.wait(members=2, timeout=OTHERS_GUARD_S) for device in (north, south)]
            assert len(north.peers()) == 2
            Device(south.folder).stop()
    with pytest.raises(MurmurationError, match=r"north is not running\. Start it: murmuration run"):
        north.wait()

    assert versions[0].hash == versions[1].hash == south.versions()["hash"].item()
    assert north.history()["round"].max() >= 10
    assert all(map(torch.equal, north.model().parameters(), south.model(version=1).parameters(), strict=False))
    test = patients("test").iloc[::-2]
    answers = north.predict(test.drop(columns="disease"))
    accuracy = (answers["label"] == test["disease"]).mean()
    assert accuracy > 0.7  # the larger class has 55 %
    assert north.evaluate(test)["value"].item() == pytest.approx(accuracy)
    X, y = test.drop(columns="disease"), test["disease"]
    assert north.evaluate(X, y)["value"].item() == pytest.approx(accuracy)
    assert north.evaluate(X, 1, y=1 - y.to_numpy())["value"].item() == pytest.approx(1 - accuracy)
    for wrong, words in ((y[:3], "one value for each"), (y.sort_index(), "another order")):
        with pytest.raises(ConfigError, match=words):
            north.evaluate(X, wrong)
    assert answers.attrs["version"] == 1
    with pytest.raises(ConfigError, match="version 2"):
        north.predict(test, version=2)
