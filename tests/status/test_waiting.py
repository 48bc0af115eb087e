"""Decisions depend on the reason of a wait, and never on its sentence."""

from types import SimpleNamespace

import pytest

from peer.config.peer_file import PeerFile
from peer.learning.trainer_supervisor import LearningProgress
from peer.monitoring import diagnostics
from peer.monitoring.device_status import StatusReporter
from peer.status.readiness import why_not_ready
from peer.status.waiting import SENTENCES, Wait, Waiting
from peer.train.client.process import ProcessExecutor
from tests.control.a_status import a_status
from tests.page.a_view import a_view


def decisions(reason, sentence):
    fields = {"state": "waiting", "wait_reason": reason.value, "wait_detail": "line 7", "waiting_for": sentence}
    status = a_status(**fields)
    finding = diagnostics.trainer(diagnostics.Evidence(peer=PeerFile(), status=status))
    return why_not_ready(status), finding, a_view(**fields).is_paused


@pytest.mark.parametrize("reason", Wait)
def test_another_sentence_changes_no_decision(reason):
    assert len({decisions(reason, Waiting(other, "line 7").sentence) for other in Wait}) == 1


def test_a_trainer_that_waits_for_its_restart_is_in_backoff(monkeypatch):
    monkeypatch.setitem(SENTENCES, Wait.TRAINER_RESTART, "other words")

    class Stopped(ProcessExecutor):
        state, pid, num_starts, progress = "stopped", None, 1, None

        def __init__(self):
            pass

        def resident_bytes(self):
            return None

    reporter, progress = SimpleNamespace(_executor=Stopped()), LearningProgress()
    progress.wait_for(Wait.TRAINER_RESTART, "4 s")
    assert StatusReporter._trainer(reporter, progress).state == "backoff"
    progress.enter("starting")
    assert StatusReporter._trainer(reporter, progress).state == "stopped"
