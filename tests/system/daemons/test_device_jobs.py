"""`Device.jobs` with two real sites."""

from pathlib import Path

import pandas as pd
import pytest
import trio

from murmuration import ConfigError, Device, MurmurationError
from tests.system.daemons.test_device import patients
from tests.waiting import OTHERS_GUARD_S, until

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]
LOCAL = {"listen": "/ip4/127.0.0.1/tcp/0", "public_network": False}


def test_two_sites_run_a_job_from_python(tmp_path: Path) -> None:
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / "train.py").touch()
    data = patients("cleveland")
    north = Device.create(tmp_path / "north", data, jobs=True, approval="code", share_errors=True, **LOCAL)
    with north.running():
        south = Device.join(north.invite(), tmp_path / "south", patients("budapest"), approval="each", **LOCAL)
        with south.running():
            trio.run(until, lambda: len(north.peers()) == 2)
            status = south.status()
            assert (status.state, status.wait_reason, status.jobs) == ("waiting", "job", ())
            with pytest.raises(MurmurationError, match=r"job submit --set rounds\.total"):
                north.set("rounds.total", 3)
            north.set("limits.max_members", 50)

            for name in ("declined", "cancelled"):
                north.jobs.submit(f"python train.py {{data}} --for {name}", name=name, cwd=tmp_path / "code")
            north.jobs.submit(task="table", target="disease", name="table", set={"rounds.total": 3})
            with pytest.raises(TimeoutError):
                north.jobs.wait("table", timeout=0)
            south.jobs.decline("declined")
            north.jobs.cancel("cancelled")
            south.jobs.approve("table")
            done = south.jobs.wait("table", timeout=OTHERS_GUARD_S)
            assert north.jobs.wait("table", timeout=OTHERS_GUARD_S).score == done.score
            with pytest.raises(MurmurationError, match="has declined it"):
                north.jobs.wait("declined", timeout=OTHERS_GUARD_S)
            listed = north.jobs.list().set_index("name")
            assert listed["state"].to_dict() == {"declined": "failed", "cancelled": "cancelled", "table": "done"}
            assert listed["arguments"]["declined"] == "--for declined"
            south.jobs.remove("declined")
            assert "declined" not in set(south.jobs.list()["name"])
            grid = north.jobs.search("python train.py {lr}", {"lr": (0.1, 1)}, name="rates", cwd=tmp_path / "code")
            assert [job.command[-1] for job in grid] == ["0.1", "1"]
            assert len(north.jobs.cancel("rates")) == 2
            with pytest.raises(ConfigError, match="is a job"):
                south.job("table").stop()

    job = north.job("table")
    assert job.status().version.current.hash == north.jobs.show("table").version.hash
    pd.testing.assert_frame_equal(job.predict(data), south.job("table").predict(data))
    job.report(tmp_path / "version.html")
    north.report(tmp_path / "jobs.html")
    assert "training loss by round" in (tmp_path / "jobs.html").read_text()
