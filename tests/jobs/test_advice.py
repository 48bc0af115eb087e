"""The wording of advice for a job."""

import ast
import importlib
import io
import json
import logging
import re
from functools import cache

import pytest
import trio

from peer.advice import NEW_RUN, Advice, add_classes, advising, change_setting
from peer.config.peer_file import LogSettings
from peer.jobs.transport import SharedTransport
from peer.monitoring.log_events import SENTENCES
from peer.monitoring.logs import configure_logs, logging_as_job
from peer.status.notices import Notices
from peer.status.script_flaws import SHORTER_ROUNDS
from peer.train.client.notices import FROZEN
from peer.train.client.output import OutputSplitter
from peer.train.client.worker_process import WorkerProcess
from tests.admission.house import person
from tests.doubles.memory_transport import MemoryNetwork
from tests.messages import ROOT, messages_in

FOR_SWARMS = re.compile(r"swarm set|--new-run|swarm new NEW")
NOT_IN_JOBS = ("peer/cli/", "peer/admission/", "peer/core/admission/", "peer/advice.py")  # only a site admits members
ADMISSION_EVENT = SENTENCES["swarm_full"]


def for_job(advice: object) -> str:
    with advising(is_job=True):
        return str(advice)


class WithoutAdvice(ast.NodeTransformer):
    """Removes the words that only a swarm's user gets."""

    def visit_Call(self, node: ast.Call) -> ast.AST:
        if ast.unparse(node.func) in ("Advice", "train_again"):
            del node.args[0]
        return self.generic_visit(node)


@cache
def sources() -> dict[str, str]:
    """Return the files that a job's daemon or trainer can run."""
    files = {str(file.relative_to(ROOT)): file for file in (ROOT / "peer").rglob("*.py")}
    return {name: file.read_text() for name, file in files.items() if not name.startswith(NOT_IN_JOBS)}


def test_no_text_advises_what_a_job_cannot_do() -> None:
    trees = [WithoutAdvice().visit(ast.parse(source)) for source in sources().values() if FOR_SWARMS.search(source)]
    texts = [one.text for tree in trees for one in messages_in(ast.unparse(tree)) if one.kind in ("text", "error")]
    assert [text for text in texts if FOR_SWARMS.search(text)] == [ADMISSION_EVENT]


def test_no_constant_has_lost_the_words_for_a_job() -> None:
    def texts_in(value: object) -> list[str]:
        if isinstance(value, dict | tuple):
            return [text for part in (value.values() if isinstance(value, dict) else value) for text in texts_in(part)]
        return [for_job(value)] if isinstance(value, str | Advice) else []

    names = [name for name, source in sources().items() if "from peer.advice import" in source]
    modules = [importlib.import_module(name.removesuffix(".py").replace("/", ".")) for name in names]
    texts = texts_in(tuple(value for module in modules for name, value in vars(module).items() if name.isupper()))
    assert for_job(FROZEN.do) in texts
    assert not [text for text in texts if FOR_SWARMS.search(text)]


@pytest.mark.parametrize(
    ("advice", "for_a_job"),
    [
        (SHORTER_ROUNDS, "mix more often, as with `murmuration job submit --set method.local_steps=20 ...`"),
        (change_setting("rounds.total", "N", "FOUNDER_DIR"), "`murmuration job submit --set rounds.total=N ...`"),
        (
            change_setting("method.mixer", "'{f = 1}'").within("{}"),
            "`murmuration job submit --set method.mixer='{f = 1}' ...`",
        ),
        (FROZEN.do, "To train them, continue in a new job: `murmuration job submit --from JOB ...`."),
        (NEW_RUN, "To train again with all sites, submit the job again."),
        (add_classes(["a b"]), "ask the founder to submit the job again with --add-class 'a b'"),
    ],
)
def test_advice_names_a_new_job(advice: Advice, for_a_job: str) -> None:
    assert for_job(advice) == for_a_job != str(advice)


@pytest.mark.processes
@pytest.mark.parametrize("is_job", [False, True])
async def test_a_trainer_has_the_reader_of_its_daemon(is_job: bool) -> None:
    output = OutputSplitter(lambda _line: None, lambda _event, _detail: None)
    with advising(is_job=is_job):
        trainer = await WorkerProcess.start(output, ["-c", "from peer.advice import NEW_RUN; print(NEW_RUN)"])
    await trainer.listen()
    await trainer.end()
    assert list(output.kept) == [NEW_RUN.for_job if is_job else NEW_RUN.for_swarm]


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
        with logging_as_job("wide", tmp_path / "log"), advising(is_job=True):
            here.set_handler("/ask", handle)
            await handled.wait()
        nursery.cancel_scope.cancel()
    notice = json.loads((tmp_path / "log").read_text())
    assert (notice["job"], notice["do"]) == ("wide", for_job(FROZEN.do))
