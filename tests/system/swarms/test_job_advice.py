"""All readers of a job get advice that works for a job. The daemons run in virtual time."""

import io
import json
import logging
import re
import shlex
from pathlib import Path

import msgspec
import pytest
from safetensors.torch import load_file

from murmuration import Device
from peer.cli.main import exit_code_of
from peer.config.peer_file import LogSettings
from peer.monitoring.logs import configure_logs
from tests.jobs.sites import sites_in, until
from tests.wording import mentions

AGAIN = "To train again with all sites, submit the job again."


@pytest.fixture
def site_log(monkeypatch):
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    stream = io.StringIO()
    configure_logs(LogSettings(format="json"), stream)
    return stream


async def test_a_finished_job_that_has_lost_a_site_advises_a_new_job_and_exports_the_joint_model(
    tmp_path, autojump_clock, capsys, monkeypatch
):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, south, west = world.sites
        job = await north.submit("wide", "12", "scores", min_sites=2, settings={"rounds.last_wait_s": 5.0})
        await until(lambda: west.epochs.get("wide", 0) >= 4)
        await west.kill()
        await until(lambda: north.job_status().version.current)
        running = msgspec.json.encode(north.job_status()).decode()
        assert await world.ends(job, north, south) == "done"

    def printed(*words):
        capsys.readouterr()
        assert exit_code_of(list(words)) == 0
        return "".join(capsys.readouterr())

    monkeypatch.chdir(tmp_path)
    folder = "north/jobs/wide"
    printed("report", folder, "-o", "report.html")
    readers = {
        "running": running,
        "job show": printed("job", "show", "wide", "north"),
        "job list": printed("job", "list", "north", "--json"),
        "models": printed("models", folder, "--json"),
        "export": printed("export", folder, "-o", "model"),
        "card": Path("model/README.md").read_text(),
        "report": Path("report.html").read_text(),
        "Device": str(Device(folder).versions().script_notes[0]),
    }
    assert not [name for name, text in readers.items() if AGAIN not in text or "new-run" in text]

    for site in ("north", "south"):
        state = Path(site, "jobs/wide/state")
        assert not list(state.glob("snapshots/checkpoint-*"))
        assert len(list(state.glob("content/objects/*.data"))) == 2  # the version and the joint model
        (command,) = re.findall(r"`murmuration (export [^`]*)`", printed("job", "show", "wide", site))
        assert f"`murmuration {command}`" in printed("export", f"{site}/jobs/wide", "-o", "model")
        assert f"`murmuration {command}`" in printed("status", f"{site}/jobs/wide")
        assert mentions(printed(*shlex.split(command)), "round 4 … last model that all sites have trained")
        (joint,) = load_file("joint-model/model.safetensors").values()
        assert (joint[0, :3] / joint.sum()).tolist() == pytest.approx([1 / 3] * 3)
    (version,) = load_file("model/model.safetensors").values()
    assert version[0, 2] / version.sum() < 0.2


async def test_notices_and_failures_advise_a_new_job(tmp_path, autojump_clock, site_log):
    async with sites_in(tmp_path, "founders", "founders", "founders") as world:
        north, _, west = world.sites
        differing = await north.submit("differing", "4", "differs", "west", min_sites=2)
        await until(lambda: (status := north.job_status()) and any("other model" in n.topic for n in status.notices))
        assert any("submit the job again" in notice.do for notice in north.job_status().notices)
        failing = await north.submit("failing", "2", "advises", "west")
        assert await world.ends(failing) == "failed"
        assert mentions(west.record(failing).error, "another model, submit a job without --from")
        logs = [site_log.getvalue(), *((site.folder_of(differing) / "state/log").read_text() for site in world.sites)]

    for log in logs:
        events = [json.loads(line) for line in log.splitlines()]
        notices = [event for event in events if (event["event"], event.get("topic")) == ("notice", "other model")]
        assert notices
        assert all("submit the job again" in notice["do"] for notice in notices)
        assert "swarm new" not in log
