"""The wording of advice for a job."""

import io
import json
import logging
import re
from functools import cache

import pytest
import trio

from peer.config.column_map import command_to_add
from peer.config.peer_file import LogSettings
from peer.jobs.transport import SharedTransport
from peer.monitoring.logs import configure_logs, logging_as_job
from peer.status.device import Notice
from peer.status.job_advice import REWORDINGS, for_job
from peer.status.notices import Notices
from peer.status.outages import MORE_ROUNDS, NEW_RUN
from peer.status.script_flaws import SHORTER_ROUNDS
from peer.train.client.notices import FROZEN
from tests.admission.house import person
from tests.control.a_status import a_status
from tests.doubles.memory_transport import MemoryNetwork
from tests.messages import ROOT, messages_in

FOR_SWARMS = re.compile(r"swarm set|--new-run|swarm new NEW")
NOT_IN_JOBS = ("peer/cli/", "peer/admission/settings.py", "peer/status/job_advice.py")  # a job rejects `swarm set`


@cache
def texts() -> list[str]:
    """Return the texts that a job's daemon or trainer can have. A bare command gets its backticks, as in its use."""
    files = [file for file in (ROOT / "peer").rglob("*.py") if not str(file.relative_to(ROOT)).startswith(NOT_IN_JOBS)]
    sources = [source for file in files if re.search(r"swarm (set|new)|new-run|new swarm", source := file.read_text())]
    found = [one.text for source in sources for one in messages_in(source) if one.kind in ("text", "error")]
    found = [f"`{text}`" if text.startswith("murmuration swarm ") else text for text in found]
    return [*found, f"or ask the founder to add the class: {command_to_add(['flu'])}"]


def test_no_text_advises_what_a_job_cannot_do() -> None:
    assert sum(bool(FOR_SWARMS.search(text)) for text in texts()) > 20
    assert not [text for text in texts() if FOR_SWARMS.search(for_job(text))]


def test_each_rewording_still_has_its_text() -> None:
    unused, current = [], texts()
    for pattern, replacement in REWORDINGS.items():
        before, current = current, [re.sub(pattern, replacement, text) for text in current]
        unused += [pattern] * (before == current)
    assert not unused


@pytest.mark.parametrize(
    ("text", "for_a_job"),
    [
        (SHORTER_ROUNDS, "mix more often, as with `murmuration job submit --set method.local_steps=20 ...`"),
        ("`murmuration swarm set rounds.total N FOUNDER_DIR`", "`murmuration job submit --set rounds.total=N ...`"),
        ("`murmuration swarm set method.mixer '{f = 1}'`", "`murmuration job submit --set method.mixer='{f = 1}' ...`"),
        (FROZEN.do, "To train them, continue in a new job: `murmuration job submit --from JOB ...`."),
        (
            f"West has missed 1.5. {NEW_RUN}",
            "West has missed 1.5. To train again with all sites, submit the job again.",
        ),
        (MORE_ROUNDS.format("rounds.total"), "To train again with all sites, submit the job again."),
        (f"add the class: {command_to_add(['a b'])}", "submit the job again with --add-class 'a b'"),
    ],
)
def test_advice_names_a_new_job(text: str, for_a_job: str) -> None:
    assert for_job(text) == for_job(for_a_job) == for_a_job


@pytest.mark.parametrize(
    "text",
    [
        "Unknown argument --new-run in train.py.",
        "/data/murmuration swarm set 2024 a/rows.csv: no such file",
        "At new swarm, the score swings. Use `murmuration job submit --set seed=1 ...`.",
    ],
)
def test_the_words_of_users_stay(text: str) -> None:
    assert for_job(text) == text


def test_a_struct_keeps_all_but_its_advice() -> None:
    def status(do: str) -> object:
        return a_status(notices=(Notice(topic="personal layers", says="They are frozen.", do=do),))

    assert for_job(status(FROZEN.do)) == status(for_job(FROZEN.do)) != status(FROZEN.do)


async def test_the_handler_of_a_stream_logs_as_its_job(tmp_path, autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr(logging.getLogger(), "handlers", [])
    configure_logs(LogSettings(), io.StringIO())
    network, handled = MemoryNetwork(lambda _one, _other: 0.01), trio.Event()
    north, south = (network.transport(name, person(name).peer_id) for name in ("north", "south"))
    here, there = (SharedTransport(site, None, "job/wide", lambda _peer: True) for site in (north, south))

    async def handle(_stream) -> None:
        Notices().say(FROZEN.name, "They are frozen.", FROZEN.do)
        handled.set()

    async with trio.open_nursery() as nursery:
        await nursery.start(north.run)
        await nursery.start(south.run)
        await south.dial(f"/memory/north/p2p/{north.peer_id}")
        nursery.start_soon(there.open_stream, north.peer_id, "/ask")  # this task is outside the job
        with logging_as_job("wide", tmp_path / "log"):
            here.set_handler("/ask", handle)
            await handled.wait()
        nursery.cancel_scope.cancel()
    notice = json.loads((tmp_path / "log").read_text())
    assert (notice["job"], notice["do"]) == ("wide", for_job(FROZEN.do))
