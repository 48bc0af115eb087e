"""Learning from a device's own data, whatever its shape: what a team's file may return, and what comes of it."""

import pickle
import subprocess
import sys
import textwrap
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
import safetensors.torch
import torch

from aggregation.steps import registry as steps
from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.store.snapshots import SnapshotStore
from peer.train.client.settings import TrainConfig
from peer.train.conventions.copies import copy_of
from peer.train.data import loaders
from peer.train.oracles.local import LocalOracle
from peer.train.trainer.rounds import Trainer
from tests.train.samples import slot_of
from tests.train.team import opened, team
from topology.registry import ComponentSpec

SCORER = """
    class Scorer(nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(4, 2)
        def forward(self, x, labels=None):
            from types import SimpleNamespace
            scores = self.layer(x)
            loss = None if labels is None else nn.functional.cross_entropy(scores, labels)
            return SimpleNamespace(logits=scores, loss=loss)
    def model(): return Scorer()
"""
NORMALISED = """
    def model():
        return nn.Sequential(nn.BatchNorm1d(4, affine=False), nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
"""
PAIRS = """
    def data(path): return TensorDataset(*pairs())
"""

SHAPES = {
    "dataset": PAIRS,
    "list": "def data(path): return list(zip(*pairs()))",
    "arrays": "def data(path): return tuple(part.numpy() for part in pairs())",
    "float64 from numpy": "def data(path): return [(x.double().numpy(), int(y)) for x, y in zip(*pairs())]",
    "column of labels": "def data(path): return TensorDataset(pairs()[0], pairs()[1][:, None])",
    "small integers": "def data(path): return TensorDataset(pairs()[0], pairs()[1].byte())",
    "booleans": "def data(path): return TensorDataset(pairs()[0], pairs()[1].bool())",
    "loader": "def data(path): return DataLoader(TensorDataset(*pairs()), batch_size=8, shuffle=True)",
    "stream": """
        class Stream(IterableDataset):
            def __iter__(self): return zip(*pairs())
        def data(path): return Stream()
    """,
    "mappings": SCORER + "    def data(path): return [{'x': x, 'labels': y} for x, y in zip(*pairs())]",
    "rows of a table": SCORER
    + "    def data(path): return [{'x': x.tolist(), 'labels': int(y)} for x, y in zip(*pairs())]",
    "data set with columns": SCORER
    + """
    class Columns:
        def __init__(self): self.x, self.y = (part.tolist() for part in pairs())
        def __len__(self): return len(self.y)
        def __getitem__(self, key): return self.__getitems__([key])[0]
        def __getitems__(self, keys): return [{"x": self.x[key], "labels": self.y[key]} for key in keys]
    def data(path): return Columns()
    """,
    "texts of varying length": """
        def model(): return nn.EmbeddingBag(2, 2)
        def data(path): return [([int(y)] * (1 + n % 5), int(y)) for n, y in enumerate(pairs()[1])]
        def collate(samples):
            longest = max(len(text) for text, _ in samples)
            texts = torch.tensor([text + text[:1] * (longest - len(text)) for text, _ in samples])
            return texts, torch.tensor([label for _, label in samples])
    """,
    "log-odds": """
        def model(): return nn.Linear(4, 1)
        def data(path): return TensorDataset(*pairs())
    """,
}
FAST = ComponentSpec("adam", {"lr": 0.02})


@pytest.mark.parametrize("shape", SHAPES)
def test_data_of_any_shape_is_learnt(shape: str, tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, SHAPES[shape], local_steps=60, step=FAST))
    assert trainer.train(0).accuracy >= 0.8
    assert trainer.learner.x.dtype == torch.float32


@pytest.mark.parametrize("targets", ["y", "y[:, None]"])
@pytest.mark.parametrize("model", ["nn.Linear(4, 1)", "nn.Sequential(nn.Linear(4, 1), nn.Flatten(0))"])
def test_a_number_is_learnt_whatever_the_shapes(targets: str, model: str, tmp_path: Path) -> None:
    """[N] against [N, 1] would compare each with all others, and end at their mean."""
    source = f"""
        def model(): return {model}
        def data(path):
            x, _ = pairs()
            y = x.sum(1).double()
            return TensorDataset(x, {targets})
    """
    trained = opened(team(tmp_path, source, local_steps=100)).train(0)
    assert trained.accuracy > 0.99  # R²


@pytest.mark.parametrize(
    ("source", "complaint"),
    [
        ("def data(path): return pairs()[0]", "no pairs of tensors"),
        ("def data(path): return [(x, 'yes') for x in pairs()[0]]", "no pairs of tensors"),
        ("def data(path): return TensorDataset(pairs()[0], pairs()[0])", r"returns \(.*, 2\) for targets \(.*, 4\)"),
        (
            "class Stream(IterableDataset):\n    def __iter__(self): return iter([])\ndef data(path): return Stream()",
            r"set method\.local_steps",
        ),
    ],
)
def test_what_cannot_be_learnt_is_said(source: str, complaint: str, tmp_path: Path) -> None:
    with pytest.raises(TrainerError, match=complaint):
        opened(team(tmp_path, source))


MARKED = """
    class Marked(Dataset):
        def __len__(self): return 50
        def __getitem__(self, index): return torch.full((4,), float(index)), index % 2
    def data(path): return Marked()
    seen = []
    def loss(model, batch):
        if model.training: seen.append(batch[0][:, 0].tolist())
        return nn.functional.cross_entropy(model(batch[0]), batch[1])
"""


def seen_by(trainer: Trainer) -> list[list[float]]:
    found: list[list[float]] = trainer.learner.task._module.seen  # type: ignore[union-attr]
    return found


def test_held_out_samples_are_never_trained_on(tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, MARKED, local_epochs=3))
    trainer.train(0)
    trained = {number for batch in seen_by(trainer) for number in batch}
    held_out = {float(sample[0][0]) for sample in trainer.learner.oracle._sets.held_out}  # type: ignore[attr-defined]
    assert held_out
    assert trained | held_out == set(range(50))
    assert not trained & held_out


def test_the_mixed_model_is_measured_in_sums(tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, PAIRS))
    trainer.train(0)
    own = trainer.mix(0, 1, 0, []).own_accuracy
    assert own is not None
    assert own.sums is not None
    right, rows = own.sums.terms
    assert rows == own.samples == 5
    assert own.value == right / rows


def test_a_step_that_looks_twice_sees_the_same_batch_twice(tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, MARKED + "    # twice", step=ComponentSpec("sam")))
    trainer.train(0)
    batches = seen_by(trainer)
    assert len(batches) == 12
    assert batches[::2] == batches[1::2]


def test_a_measure_on_a_part_of_a_set_sees_all_over_it(tmp_path: Path) -> None:
    """Many sets are sorted by class."""
    oracle = opened(team(tmp_path, PAIRS)).learner.oracle
    assert isinstance(oracle, LocalOracle)
    batches = oracle._some([(float(number), 0) for number in range(100)], 10)
    assert [number for batch in batches for number in batch[0].tolist()] == list(range(0, 100, 10))


def test_the_held_out_part_of_a_stream_is_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unless it is large."""
    source = """
        begun = []
        class Stream(IterableDataset):
            def __iter__(self):
                begun.append(1)
                return zip(*pairs())
        def data(path): return Stream()
    """
    for room, readings in ((1 << 20, 0), (10, 3)):
        monkeypatch.setattr(loaders, "MAX_KEPT_BYTES", room)
        trainer = opened(team(tmp_path / str(room), source + f"    # {room}", local_steps=2))
        trainer.learner.task._module.begun.clear()
        found = {trainer.learner.oracle.accuracy(trainer.learner.x) for _ in range(3)}
        assert len(found) == 1
        assert len(trainer.learner.task._module.begun) == readings  # type: ignore[union-attr]


def test_a_stream_goes_on_where_the_last_round_ended(tmp_path: Path) -> None:
    source = MARKED.replace("(Dataset)", "(IterableDataset)").replace(
        "def __getitem__(self, index): return torch.full((4,), float(index)), index % 2",
        "def __iter__(self): return ((torch.full((4,), float(n)), n % 2) for n in range(50))",
    )
    source = source.replace("def __len__(self): return 50", "")
    trainer = opened(team(tmp_path, source, local_steps=3))
    for number in range(3):
        trainer.train(number)
        trainer.mix(number, number + 1, 0, [])
    seen = [number for batch in seen_by(trainer) for number in batch]
    once = len(set(seen))
    assert seen[:once] == sorted(set(seen))
    assert seen[once:] == seen[: len(seen) - once]


NOISY = """
    class Noisy(Dataset):
        def __len__(self): return 40
        def __getitem__(self, index):
            x, y = (part[index] for part in pairs(40))
            return x + 0.1 * torch.randn(4), y
    def model(): return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 2))
    def data(path): return Noisy()
"""


def rounds(trainer: Trainer, first: int, last: int) -> list[bytes]:
    found = []
    for number in range(first, last):
        found.append(trainer.train(number).sha256)
        trainer.mix(number, number + 1, 0, [])
    return found


def test_a_round_repeats_to_the_bit_after_a_crash(tmp_path: Path) -> None:
    """Samples that are changed at random when they are read, dropout and running statistics included."""
    expected = rounds(opened(team(tmp_path / "whole", NOISY)), 0, 3)
    config = team(tmp_path / "parts", NOISY)
    found = rounds(opened(config), 0, 2)
    opened(config).train(2)  # and is killed
    assert found + rounds(opened(config), 2, 3) == expected


@pytest.mark.parametrize(("count", "batch_size"), [(1, 8), (10, 3), (10, 1)])
def test_batches_of_one_sample(count: int, batch_size: int, tmp_path: Path) -> None:
    """Batch normalisation refuses them."""
    source = NORMALISED + f"    def data(path): return TensorDataset(*pairs({count}))"
    trainer = opened(team(tmp_path, source, batch_size=batch_size))
    trained = trainer.train(0)
    assert np.isfinite(trained.loss)
    assert trained.steps == -(-len(trainer.learner.oracle._sets.train) // batch_size)  # type: ignore[attr-defined]


FROZEN = """
    def model():
        made = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))
        made[:2].requires_grad_(False)
        return made
    def data(path): return TensorDataset(*pairs())
"""


@pytest.mark.parametrize("selector", ["all", "trained"])
@pytest.mark.parametrize("name", steps.names())
def test_frozen_layers_stay_as_they_are(name: str, selector: str, tmp_path: Path) -> None:
    decays = "weight_decay" in {field.name for field in msgspec.structs.fields(steps.piece(name).Config)}
    step = ComponentSpec(name, {"weight_decay": 0.1} if decays else {})
    trainer = opened(team(tmp_path, FROZEN, step=step, selector=ComponentSpec(selector), local_steps=2))
    before = {key: tensor.clone() for key, tensor in trainer.learner.model.state_dict().items()}
    rounds(trainer, 0, 2)
    trainer.learner.space.unflatten_(trainer.learner.model, trainer.learner.x)
    moved = {key for key, tensor in trainer.learner.model.state_dict().items() if not torch.equal(tensor, before[key])}
    assert moved == {"3.weight", "3.bias"}


def newest_checkpoint(folder: Path) -> Path:
    found = SnapshotStore(folder, max_bytes=1 << 30).newest_intact("checkpoint")
    assert found is not None
    return found.path


def test_frozen_weights_are_in_no_checkpoint(tmp_path: Path) -> None:
    config = team(tmp_path, FROZEN)
    trainer = opened(config)
    rounds(trainer, 0, 1)
    trainer.close()
    names = set(safetensors.torch.load_file(newest_checkpoint(config.folder)))
    assert "local.1.num_batches_tracked" in names
    assert not {name for name in names if name.endswith(("weight", "bias"))}


def test_checkpoints_that_have_frozen_weights_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Those that were written before they were left out."""
    config = team(tmp_path, FROZEN)
    with monkeypatch.context() as patched:
        patched.setattr("peer.train.models.local_state.is_frozen", lambda _: False)
        trainer = opened(config)
        expected = rounds(trainer, 0, 2)
        trainer.close()
    assert "local.0.weight" in safetensors.torch.load_file(newest_checkpoint(config.folder))
    trainer = opened(config)
    assert trainer.learner.state.gossip_step == 2
    assert rounds(trainer, 2, 3)[0] not in expected


def test_devices_with_other_frozen_weights_are_in_another_space(tmp_path: Path) -> None:
    def space(name: str, change: str) -> bytes:
        source = textwrap.dedent(FROZEN).replace("    return made", f"    {change}\n    return made")
        return Trainer(team(tmp_path / name, source)).open().space

    same = space("a", "pass")
    assert same == space("b", "pass  # the same")
    assert same != space("c", "made[0].weight.data[0, 0] += 1e-3")
    assert same != space("d", "made[1].running_mean += 1")
    assert same == space("e", "made[3].weight.data += 1")  # what is trained is mixed


LARGE_NUMBERS = (
    NORMALISED
    + """
    def data(path):
        x, y = pairs()
        return TensorDataset(1e5 * x + 1e6, y)
"""
)


def test_a_newcomer_takes_a_model_whose_running_statistics_are_large(tmp_path: Path) -> None:
    swarm, newcomer = Trainer(team(tmp_path / "old", LARGE_NUMBERS)), Trainer(team(tmp_path / "new", LARGE_NUMBERS))
    state, _ = swarm.open(), newcomer.open()
    for number in range(20):
        trained = swarm.train(number)
        swarm.mix(number, number + 1, 0, [])
    assert newcomer.admit(trained.path).reason == ""
    newcomer.adopt(trained.path, 20)
    newcomer.train(20)
    mixed = newcomer.mix(20, 21, 1, [slot_of(state, trained, 20)])
    assert mixed.disagreement < 1
    assert newcomer.train(21).accuracy >= 0.8


def test_negative_variances_are_refused(tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, NORMALISED + PAIRS))
    x = safetensors.torch.load_file(trainer.train(0).path)["x"]
    variance = next(s for s in trainer.learner.space.segments if s.name.endswith("running_var"))
    for value, reason in ((0.0, ""), (-0.1, "negative_variance"), (float("nan"), "not_finite")):
        x[variance.offset] = value
        safetensors.torch.save_file({"x": x}, tmp_path / "received")
        assert trainer.admit(tmp_path / "received").reason == reason


def test_a_device_without_samples_mixes_alone(tmp_path: Path) -> None:
    nothing = tmp_path / "samples.txt"
    nothing.touch()
    trainer = Trainer(team(tmp_path, PAIRS, data=DataSettings(path=tmp_path, samples=nothing)))
    assert trainer.open().samples == 0
    assert trainer.train(0).steps == 0
    other = Trainer(team(tmp_path / "other", PAIRS))
    slot = slot_of(other.open(), other.train(0), 0)
    assert trainer.mix(0, 1, 1, [slot]).num_mixed == 1
    evaluator = trainer.learner.oracle.evaluator(torch.Generator())
    assert evaluator.loss(trainer.learner.x[None, None]).isnan().all()


def test_rules_that_judge_by_loss_or_class(tmp_path: Path) -> None:
    trainer = opened(team(tmp_path, PAIRS, local_steps=60, step=FAST))
    bad = trainer.learner.x.clone()
    trainer.train(0)
    evaluator = trainer.learner.oracle.evaluator(torch.Generator().manual_seed(1))
    models = torch.stack([bad, trainer.learner.x])[None]
    worse, better = evaluator.loss(models)[0].tolist()
    assert better < worse
    assert evaluator.per_class_f1(models).shape == (1, 2, 2)
    assert (evaluator.per_class_f1(models)[0, 1] > 0.8).all()


LARGE_FILE = """
    class Rows(IterableDataset):
        def __init__(self, path): self.path = path
        def __iter__(self):
            with open(self.path, "rb") as file:
                while row := file.read(4 * 3072):
                    yield torch.frombuffer(bytearray(row), dtype=torch.float32), 0
    class Mapped(Dataset):
        def __init__(self, path):
            from pathlib import Path
            count = Path(path).stat().st_size // 4
            self.rows = torch.from_file(path, shared=False, size=count, dtype=torch.float32).view(-1, 3072)
        def __len__(self): return len(self.rows)
        def __getitem__(self, index): return self.rows[index], 0
    def model(): return nn.Linear(3072, 2)
"""


def from_file(folder: Path, kind: str, size_bytes: int) -> TrainConfig:
    data = folder / "rows"
    with data.open("wb") as file:
        file.truncate(size_bytes // 12288 * 12288)  # sparse
    source = LARGE_FILE + f"    def data(path): return {kind}(path)"
    return team(folder, source, data=DataSettings(path=data), local_steps=20)


@pytest.mark.parametrize("kind", ["Rows", "Mapped"])
def test_samples_are_read_from_a_file_when_they_are_used(kind: str, tmp_path: Path) -> None:
    assert opened(from_file(tmp_path, kind, 2_000_000)).train(0).steps == 20


def test_the_copy_of_a_sample_has_only_its_own_values() -> None:
    rows = torch.ones(1000, 3)
    sample = SimpleNamespace(inputs=rows[5])
    copied = copy_of(sample)
    copied.inputs += 1
    assert (copied.inputs.tolist(), sample.inputs.tolist()) == ([2, 2, 2], [1, 1, 1])
    assert copied.inputs.untyped_storage().nbytes() == 3 * 4


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Rows", "Mapped"])
def test_data_larger_than_memory(kind: str, tmp_path: Path) -> None:
    program = """
import pickle, resource, sys
from peer.train.trainer.rounds import Trainer
trainer = Trainer(pickle.load(sys.stdin.buffer))
trainer.open()
trainer.train(0)
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024)
"""
    config = pickle.dumps(from_file(tmp_path, kind, 12_000_000_000))
    done = subprocess.run([sys.executable, "-c", program], input=config, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
    assert int(done.stdout) < 1000  # MB
