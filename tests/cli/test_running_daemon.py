"""Verbs that use the trained model while a daemon trains it."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import torch

from peer.control import client
from peer.control.client import NoAnswerError
from peer.train.client.protocol import CommandDone, RunRequest
from peer.train.client.requests import Save
from peer.train.trainer.kinds import new_trainer
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.worker import CommandServer
from tests.cli.model.test_content import Says, says
from tests.cli.trained_device import make_device, output_of, trained
from tests.control.a_status import a_status
from topology.registry import ComponentSpec

__all__ = ["says"]

PIXELS = torch.rand(3, 64, generator=torch.Generator().manual_seed(1))


@pytest.mark.parametrize(("saved", "asks"), [(2, ["/status"]), (1, ["/status", "/checkpoint"])])
def test_a_daemon_writes_the_present_model_if_the_disk_has_an_older_one(
    saved: int, asks: list[str], says: Says, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_device(tmp_path / "digits", ComponentSpec("digits-mlp", {"hidden": 8}))
    trained(config, rounds=saved)
    trainer = trained(config, rounds=0, checkpoint_every_rounds=100)
    for number in range(saved, 2):
        trainer.train(number)
        trainer.mix(number, number + 1, 0, [])
    asked: list[str] = []
    answers: list[Any] = []

    def answer(_socket: Path, path: str, _request: bytes = b"") -> bytes:
        asked.append(path)
        if path == "/status":
            return msgspec.json.encode(a_status(round=2))
        service: CommandServer[Trainer] = CommandServer(SimpleNamespace(send=answers.append), new_trainer)  # type: ignore[arg-type]
        service.trainer = trainer
        service.answer(RunRequest(1, Save()))
        return b"{}"

    monkeypatch.setattr(client, "http_get", answer)
    monkeypatch.setattr(client, "http_post", answer)
    expected = output_of(trainer, PIXELS)
    trainer.train(2)
    says("export", tmp_path / "digits", "-o", tmp_path / "model.pt")
    state = torch.load(tmp_path / "model.pt")
    found = torch.relu(PIXELS @ state["0.weight"].T + state["0.bias"]) @ state["2.weight"].T + state["2.bias"]
    torch.testing.assert_close(found, expected)
    assert asked == asks
    assert all(isinstance(one, CommandDone) for one in answers)


def test_without_an_answer_the_newest_saved_model_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, says: Says
) -> None:
    trained(make_device(tmp_path / "digits", ComponentSpec("digits-mlp", {"hidden": 8})))

    def busy(_socket: Path, _path: str) -> bytes:
        raise NoAnswerError("busy")

    monkeypatch.setattr(client, "http_get", busy)
    assert "round 1" in says("export", tmp_path / "digits", "-o", tmp_path / "model.pt")
