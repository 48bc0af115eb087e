"""`predict`, `evaluate` and `export` on a GPU."""

from pathlib import Path

import msgspec
import pytest
import torch

from peer.export.writing import prepare_export
from peer.inference.model import evaluate_set
from peer.inference.predictions import answers_to
from tests.cli.trained_device import make_device, trained
from tests.train.stored.test_stored_model import DIGITS, load, vector


def test_a_stored_model(gpu: str, tmp_path: Path) -> None:
    """It answers and is measured there, and is written from the CPU."""
    trained(make_device(tmp_path, DIGITS))
    here, there = load(tmp_path), load(tmp_path).moved_to(gpu)
    assert there.device.type == gpu
    samples = here.task.common_test()
    one, other = (evaluate_set(stored, samples, "", 64) for stored in (there, here))
    assert one.auc == pytest.approx(other.auc, abs=1e-4), "scores that are nearly equal may change places"
    assert one.log_loss == pytest.approx(other.log_loss, rel=1e-4)
    assert msgspec.structs.replace(one, auc=other.auc, log_loss=other.log_loss) == other
    for stored in (here, there):
        stored.task.unlabelled = lambda _: samples
    answers = [list(answers_to(stored, "", 64, max_tokens=1)) for stored in (here, there)]
    assert [cells["label"] for cells in answers[0]] == [cells["label"] for cells in answers[1]]
    ready = prepare_export(there, None, merge=False)
    assert {tensor.device.type for tensor in ready.model.state_dict().values()} == {"cpu"}
    assert torch.equal(here.space.flatten(ready.model), vector(here))
