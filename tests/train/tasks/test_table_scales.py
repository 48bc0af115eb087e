"""Fixed scales of a table's columns, with which hospitals can train under noise."""

from pathlib import Path

import pytest
import torch

from peer.config.peer_file import DataSettings
from peer.config.swarm_file import MethodSettings, PrivacySettings
from peer.planning.checks import check_privacy
from peer.tasks.table.task import TableTask
from peer.train.task import tasks
from peer.train.trainer.rounds import Trainer
from tests.train.samples import digits
from topology.errors import BadParameterError
from topology.registry import ComponentSpec

CLEVELAND = Path(__file__).parents[3] / "examples" / "heart" / "cleveland.csv"
NUMBERS = {"target": "disease", "classes": ["no", "yes"], "numbers": ["age", "cholesterol"], "with_linear": True}
SCALES = {"cholesterol": [200, 50], "age": [55, 10]}
CATEGORIES = {**NUMBERS, "numbers": [], "categories": {"sex": ["female", "male"]}}
NOISE = PrivacySettings(noise=0.01, clip=0.5)


def trainer_of(params, folder, **changes):
    trainer = Trainer(digits(folder, task=ComponentSpec("table", params), data=DataSettings(path=CLEVELAND), **changes))
    trainer.open()
    return trainer


def test_noise_needs_scales_before_any_device_starts():
    def check(params):
        check_privacy(NOISE, ComponentSpec("table", params), ComponentSpec("rounds"), MethodSettings())

    with pytest.raises(BadParameterError, match="--param scales=rounded"):
        check(NUMBERS)
    for params in ({**NUMBERS, "scales": SCALES}, {**NUMBERS, "start": "start.safetensors"}, CATEGORIES):
        check(params)


@pytest.mark.parametrize("params", [{**NUMBERS, "scales": SCALES}, CATEGORIES], ids=["numbers", "categories"])
def test_a_table_trains_under_noise_and_its_buffers_reveal_nothing(params, tmp_path):
    trainer = trainer_of(params, tmp_path, privacy=NOISE, secret=b"secret")
    before = trainer.learner.x.clone()
    assert trainer.train(0).privacy.rounds == 1
    assert not torch.equal(trainer.learner.x, before)
    assert all(torch.equal(trainer.learner.x[span], before[span]) for span in trainer.learner.space.spans("buffer"))


def test_scales_belong_to_columns_by_name_and_training_keeps_them(tmp_path):
    trainer = trainer_of({**NUMBERS, "scales": SCALES}, tmp_path)
    trainer.train(0)
    trainer.learner.space.unflatten_(trainer.learner.model, trainer.learner.x)
    assert trainer.learner.model.columns(torch.tensor([[65.0, 100.0]]))[0, :2].tolist() == pytest.approx([1.0, -2.0])


@pytest.mark.parametrize(
    ("scales", "complaint"),
    [
        ({"age": [55, 10]}, "also for 'cholesterol'"),
        ({**SCALES, "agee": [1, 1]}, "'agee' is not a column"),
        ({**SCALES, "age": [55, 0]}, "scales"),
    ],
)
def test_wrong_scales_are_named(scales, complaint):
    with pytest.raises(BadParameterError, match=complaint):
        tasks.check("table", {**NUMBERS, "scales": scales})


def test_rounded_scales_are_shown_and_hide_single_values(tmp_path, capsys):
    rows = [f"{20 + i},0.37,{'' if i > 2 else 171 + i},2020-01-{1 + i % 28:02},{i % 2}" for i in range(60)]
    (tmp_path / "rows.csv").write_text("\n".join(["age,same,rare,day,ill", *rows]))
    params = {"target": "ill", "classes": ["0", "1"], "numbers": ["age", "same", "rare"], "dates": ["day"]}
    found = TableTask.completed({**params, "scales": "rounded"}, str(tmp_path / "rows.csv"))
    assert found == {**params, "scales": {"age": [50, 20], "same": [0, 1], "rare": [0, 1], "day": [18275, 8]}}
    assert "age: 50 ± 20" in capsys.readouterr().err
