"""The cases of `tests/train/test_features.py` that need transformers."""

import pytest

from tests.train.observed import STEPS, assert_task_gets_its_row, files
from tests.train.pretrained import KINDS, language_model, text_model, write_sentences
from topology.registry import ComponentSpec

CASES = {
    "pretrained": ("text", "all", ("float32", "changes", "changes", "changes")),
    "adapters": ("text", "lora", ("float32", "half", "changes", "changes")),
    "language adapters": ("language", "lora", ("float32", "float32", "changes", "changes")),
}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("case", CASES)
def test_a_pretrained_model(tmp_path, case, step):
    name, train, sent = CASES[case]
    params = {"classes": list(KINDS)} if name == "text" else {"block": 16}
    model = (text_model if name == "text" else language_model)(tmp_path / "model")
    paths = [write_sentences(tmp_path / f"{seed}.csv", KINDS, count=8, seed=seed) for seed in range(2)]
    task = ComponentSpec(name, {"model": str(model), "train": train, "rank": 64, **params})
    assert_task_gets_its_row(tmp_path, task, files(paths), step, sent)
