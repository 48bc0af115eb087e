"""Every built-in task on a GPU, and large pretrained models."""

import gc
import random
import warnings
from pathlib import Path

import pytest
import torch

from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.export.writing import prepare_export
from peer.inference.model import StoredModel
from peer.train.task import tasks
from peer.train.trainer.rounds import Trainer
from tests.train import known_sets
from tests.train.pretrained import KINDS, image_model, language_model, text_model, write_digits, write_sentences
from tests.train.samples import digits
from tests.train.sites import site
from topology.errors import ComponentError
from topology.registry import ComponentSpec

HOSPITAL = Path(__file__).parents[3] / "examples" / "heart" / "test.csv"


def table_of(data, **given):
    """Return the task that `swarm new` proposes for a table."""
    kind = tasks.piece("table")
    proposed = kind.propose(str(data), lambda _question, usual, name="": given.get(name, usual))
    return ComponentSpec("table", kind.completed({**proposed, **given}, str(data)))


def task_in(folder, name, **params):
    """Return a task with a tiny model, and its data."""
    if name == "table":
        return table_of(HOSPITAL), HOSPITAL
    if name == "images":
        classes, data = {"classes": ["0", "1"]}, write_digits(folder / "data", range(60), only=(0, 1))
    else:
        classes, data = {"classes": list(KINDS)} if name == "text" else {"block": 8}, folder / "data.csv"
        write_sentences(data, KINDS, count=24)
    model = {"images": image_model, "text": text_model, "language": language_model}[name](folder / "model")
    return ComponentSpec(name, {"model": str(model), **classes, **params}), data


def trained(task, data, folder, *, restarts=False, rounds=2, **settings):
    """Return the trainer after the rounds, and their losses."""
    config, trainer, losses = site(task, data, folder, **{"node": "site", "local_steps": 2, **settings}), None, []
    for number in range(rounds):
        if restarts or trainer is None:
            trainer = Trainer(config)
            trainer.open()
        losses.append(trainer.train(number).loss)
        trainer.mix(number, number + 1, 0, [])
        trainer.close()
    return trainer, losses


def assert_resumed(resumed, whole):
    """A restart changes no bit, unless features are cached. It computes those again, in batches with other padding."""
    rounding = 1e-5 if getattr(whole.learner.task, "keeps_features", False) else 0.0
    torch.testing.assert_close(resumed.learner.x, whole.learner.x, rtol=0, atol=rounding)


CASES = [
    ("table", {}),
    ("text", {"train": "lora"}),
    ("text", {"train": "sentence"}),
    ("language", {"train": "lora", "checkpointing": True}),
    ("images", {"train": "head"}),
    *(pytest.param(name, {"train": "all"}, marks=pytest.mark.slow) for name in ("text", "language", "images")),
]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("name", "params"), CASES, ids=str)
def test_a_task_learns_as_on_the_cpu(name, params, gpu, tmp_path):
    """The pretend GPU draws the CPU's random numbers, but not in the same order. So dropout is off."""
    task, data = task_in(tmp_path, name, **params)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.nn.functional, "dropout", lambda x, *_, **__: x)
        attention = torch.nn.functional.scaled_dot_product_attention
        patch.setattr(
            torch.nn.functional, "scaled_dot_product_attention", lambda *a, **n: attention(*a, **n | {"dropout_p": 0.0})
        )
        _, expected = trained(task, data, tmp_path / "cpu")
        whole, losses = trained(task, data, tmp_path / "gpu", device=gpu)
        resumed, _ = trained(task, data, tmp_path / "resumed", device=gpu, restarts=True)
    assert {parameter.device.type for parameter in whole.learner.model.parameters()} == {gpu}
    assert losses == pytest.approx(expected, rel=1e-3)
    assert_resumed(resumed, whole)


def write_pressures(path):
    """Write amounts near 1024, where bfloat16 has steps of 4 to 8. The columns explain 96 % of their variance."""
    rng, rows = random.Random(1), ["day,kind,a,pressure"]
    for number in range(600):
        a, kind = rng.gauss(0, 1), rng.choice((-1, 1))
        pressure = 1024 + 4 * (0.8 * a + 0.56 * kind + rng.gauss(0, 0.2))
        rows.append(
            f"2020-{1 + number % 12:02}-{1 + number % 27:02},{'low' if kind < 0 else 'high'},{a:.3f},{pressure:.2f}"
        )
    path.write_text("\n".join(rows))
    return path


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("gpu", "precision"), [("cuda", "auto"), ("cuda", "bfloat16"), ("mps", "auto")])
def test_a_table_keeps_the_digits_of_its_amounts(gpu, precision, tmp_path):
    data = write_pressures(tmp_path / "pressures.csv")
    settings = {"device": gpu, "precision": precision, "local_steps": 5, "batch_size": 192}
    task = table_of(data, target="pressure", test=str(data))
    trainer, _ = trained(task, data, tmp_path / "state", restarts=True, rounds=12, **settings)
    assert trainer.snapshot().accuracy > 0.92


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gn-lenet", "char-lstm", "mnist-mlp"])
def test_a_public_set(name, gpu, tmp_path):
    pixels, labels = known_sets.images(40, size=28, colours=1)
    for part in ("train", "t10k"):
        known_sets.write_idx(tmp_path, part, pixels, labels)
    task = (
        ComponentSpec(name, {"path": str(tmp_path)})
        if name == "mnist-mlp"
        else ComponentSpec("dataset", {"path": str(tmp_path), "model": name})
    )
    if name == "char-lstm":
        known_sets.write_leaf(tmp_path / "s.json", {"u": (["abc", "bca", "cab"] * 8, ["a", "b", "c"] * 8)})
        task = ComponentSpec("dataset", {"path": str(tmp_path / "s.json"), "model": name})
    warnings.filterwarnings("ignore", "PyTorch was compiled without cuDNN")
    losses = {}
    for device in ("cpu", gpu):
        config = digits(tmp_path / device, task=task, data=DataSettings(), device=device, local_steps=2)
        for number in range(2):
            trainer = Trainer(config)
            trainer.open()
            losses[device] = trainer.train(number).loss
            trainer.mix(number, number + 1, 0, [])
            trainer.close()
    assert losses[gpu] == pytest.approx(losses["cpu"], rel=1e-3)


@pytest.mark.parametrize("gpu", ["cuda"])
@pytest.mark.parametrize(("name", "is_narrow"), [("table", False), ("language", True)])
def test_auto_uses_bfloat16_only_for_pretrained_tasks(name, is_narrow, gpu, tmp_path):
    task, data = task_in(tmp_path, name)
    _, exact = trained(task, data, tmp_path / "exact", device=gpu)
    _, losses = trained(task, data, tmp_path / "auto", device=gpu, precision="auto")
    assert (losses != exact) == is_narrow
    assert losses == pytest.approx(exact, rel=0.02)


def bytes_of(model):
    return sum(parameter.nbytes for parameter in model.parameters() if not parameter.requires_grad)


NARROW = [
    ("language", "lora", "bfloat16"),
    ("language", "lora", "4bit"),
    ("text", "lora", "4bit"),
    ("text", "head", "bfloat16"),
    ("text", "sentence", "4bit"),
    ("images", "head", "bfloat16"),
]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("name", "part", "base"), NARROW)
@pytest.mark.parametrize("gpu", ["cuda"])
def test_a_narrow_base_trains_resumes_and_exports(name, part, base, gpu, tmp_path):
    """The pretend GPU lacks the kernels of bitsandbytes, so 4 bits run on the CPU."""
    device = "cpu" if base == "4bit" else gpu
    task, data = task_in(tmp_path, name, train=part, base=base, checkpointing=name != "images")
    wide, _ = trained(ComponentSpec(name, {**task.params, "base": "float32"}), data, tmp_path / "wide", rounds=1)
    settings = {"device": device, "rounds": 3, "local_steps": 6, "step": ComponentSpec("adam", {"lr": 0.01})}
    whole, losses = trained(task, data, tmp_path / "whole", **settings)
    resumed, _ = trained(task, data, tmp_path / "resumed", restarts=True, **settings)
    assert losses[-1] < losses[0]
    assert_resumed(resumed, whole)
    assert {parameter.dtype for parameter in whole.learner.model.parameters() if parameter.requires_grad} == {
        torch.float32
    }
    assert bytes_of(whole.learner.model) < {"bfloat16": 0.55, "4bit": 0.5}[base] * bytes_of(wide.learner.model)

    whole.learner.oracle._load_for_eval(whole.learner.x)
    batch = whole.learner.task.collate([whole.learner.task.data(str(data))[0]])
    model = whole.learner.model.cpu()
    expected = whole.learner.task.answers(model, batch).scores.float()
    ready = prepare_export(
        StoredModel(whole.learner.task, model, whole.learner.space, 3), "safetensors", merge=part == "lora"
    )
    assert {parameter.dtype for parameter in ready.model.parameters()} == {torch.float32}
    assert (whole.learner.task.answers(ready.model, batch).scores - expected).norm() < 0.15 * expected.norm()


@pytest.mark.parametrize("gpu", ["cuda"])
def test_checkpointing_saves_memory_and_changes_no_weight(gpu, tmp_path):
    import pretend_gpu
    from transformers import GPT2Config, GPT2LMHeadModel

    task, data = task_in(tmp_path, "language", block=32)
    GPT2LMHeadModel(GPT2Config.from_pretrained(task.params["model"], n_layer=6)).save_pretrained(task.params["model"])
    peaks, models = [], []
    for is_on in (False, True):
        gc.collect()  # the tensors of earlier tests would otherwise be freed during the measurement
        pretend_gpu.peak.value = before = pretend_gpu.used.value
        choice = ComponentSpec("language", {**task.params, "checkpointing": is_on})
        models.append(trained(choice, data, tmp_path / str(is_on), device=gpu, rounds=1)[0])
        peaks.append(pretend_gpu.peak.value - before)
    assert peaks[1] < 0.6 * peaks[0]
    torch.testing.assert_close(models[1].learner.x, models[0].learner.x)


@pytest.mark.parametrize("gpu", ["cuda"])
def test_what_a_model_cannot_do_is_named(gpu, tmp_path):
    with pytest.raises(ComponentError, match="frozen weights"):
        tasks.build("language", {"train": "all", "base": "4bit"})
    for params, words in (({"base": "4bit"}, "no linear layers"), ({"train": "all", "checkpointing": True}, "leave")):
        task, _ = task_in(tmp_path, "images", **params)
        with pytest.raises(TrainerError, match=words):
            tasks.build(task.name, task.params).model()


@pytest.mark.parametrize("gpu", ["cuda"])
def test_no_layer_fetches_a_kernel_from_the_hub(gpu, tmp_path):
    task, _ = task_in(tmp_path, "text")
    model = tasks.build(task.name, task.params).model()
    assert not any(getattr(layer, "use_kernels", False) is True for layer in model.modules())
