"""The export and the report of a job have the same facts at a site and at a submitter without data."""

import hashlib
import json

from peer.cli.main import exit_code_of
from peer.cli.swarm.versions import write_version_report
from tests.jobs.sites import CODE, sites_in
from tests.wording import mentions


async def test_a_submitter_without_data_has_the_id_the_hashes_the_features_and_the_scores(tmp_path, autojump_clock):
    async with sites_in(tmp_path, None, "founders", "founders") as world:
        laptop, south, _ = world.sites
        job = await laptop.submit("wide", "2", "tests")
        assert await world.ends(job, *world.sites) == "done"
    exports = []
    for site in (laptop, south):
        (site.folder_of(job) / "code" / "train.py").write_text("changed afterwards")
        assert exit_code_of(["export", str(site.folder_of(job)), "-o", str(site.folder / "model")]) == 0
        exports.append(json.loads((site.folder / "model" / "murmuration.json").read_text()))
    origin, score = exports[0]["origin"], exports[0]["score"]
    assert origin["job_id"] == job.id.hex()
    assert origin["programs"][-1]["sha256"] == {"train.py": hashlib.sha256(CODE["train.py"].content).hexdigest()}
    assert origin["settings"] == exports[1]["origin"]["settings"]
    assert "method.changes" not in origin["settings"]
    assert score == exports[1]["score"]
    assert [site["test"] for site in score["metrics"]["sites"]] == [{"sites": 2.0}] * 2

    write_version_report(laptop.folder_of(job), None, tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    assert mentions(page, f"averaged their models … test sets, it had sites 2 … {job.id.hex()}")
    assert "membership." not in page
