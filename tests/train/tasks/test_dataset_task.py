"""Public data sets: every form in which people have them, whose samples they are, and what learns from them."""

import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from peer.errors import ConfigError, TrainerError
from peer.tasks.public_sets import DatasetTask
from peer.train.task import tasks
from tests.train import known_sets
from tests.wording import mentions
from topology.errors import BadParameterError

PLAY = "ANNE:\n{}\n\nBEN:\n{}\n\nANNE:\n{}\n"


def task(**params: Any) -> DatasetTask:
    built = tasks.build("dataset", {key: str(v) if isinstance(v, Path) else v for key, v in params.items()})
    assert isinstance(built, DatasetTask)
    return built


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder that `datasets.load_dataset` takes for a set of the hub, with the columns of flwrlabs/femnist."""
    import datasets

    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    datasets.disable_progress_bars()
    pixels, labels = known_sets.images(40, size=28, colours=1)
    features = {
        "image": datasets.Image(),
        "writer_id": datasets.Value("string"),
        "character": datasets.ClassLabel(names=list("abcd")),
    }
    from PIL import Image

    whole = datasets.Dataset.from_dict(
        {
            "image": [Image.fromarray(image[0]) for image in pixels],
            "writer_id": [f"f{number % 5}" for number in range(40)],
            "character": labels.tolist(),
        },
        features=datasets.Features(features),
    )
    folder = tmp_path / "femnist"
    (folder / "data").mkdir(parents=True)
    whole.to_parquet(folder / "data" / "train-00000-of-00001.parquet")
    whole.save_to_disk(tmp_path / "saved")
    return folder


def test_a_set_of_the_hub_is_read_by_the_library_with_its_persons(hub: Path) -> None:
    pixels, labels = known_sets.images(40, size=28, colours=1)
    for given in ({"hub": hub}, {"path": hub}, {"path": hub.parent / "saved"}):
        found = task(**given, person="writer_id", test_share=0.25)
        (train, test), persons = (found.train_data(), found.test_data()), found.train_groups()
        assert persons is not None
        assert (len(train.targets), len(test.targets), len(persons)) == (30, 10, 30)
        whole = {image.numpy().tobytes(): label for data in (train, test) for image, label in zip(*data, strict=True)}
        assert [whole[image.tobytes()] for image in pixels] == labels.tolist()
        numbers = {image.tobytes(): number for number, image in enumerate(pixels)}
        assert [numbers[image.numpy().tobytes()] % 5 for image in train.inputs] == persons.tolist()


def test_columns_that_are_not_clear_are_asked_for(hub: Path) -> None:
    with pytest.raises(TrainerError, match=r"no column 'writer'; task\.person .*image, writer_id, character"):
        task(hub=hub, person="writer").train_data()
    assert task(hub=hub, label="writer_id").train_data().targets.max() == 4
    with pytest.raises(TrainerError, match=r"no whole number or text"):
        task(hub=hub, label="image").train_data()


def test_images_in_a_parquet_file_that_other_programs_wrote(hub: Path, tmp_path: Path) -> None:
    """It has no note for the library of which columns are images."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    [source] = hub.rglob("*.parquet")
    pq.write_table(pq.read_table(source).replace_schema_metadata(None), tmp_path / "plain.parquet")
    noted, plain = (task(path=path, label="character") for path in (source, tmp_path / "plain.parquet"))
    assert torch.equal(plain.train_data().inputs, noted.train_data().inputs)

    pq.write_table(pa.table({"size": [1.5, 2.5], "parts": [[1], [1, 2]], "label": [0, 1]}), tmp_path / "sizes.parquet")
    with pytest.raises(TrainerError, match=r"column 'size' .*for a table use task"):
        task(path=tmp_path / "sizes.parquet", input="size").train_data()
    with pytest.raises(TrainerError, match=r"column 'parts' has no images"):
        task(path=tmp_path / "sizes.parquet", input="parts").train_data()


def test_without_the_library_the_command_that_installs_it_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"run: .* datasets pillow"):
        task(hub="flwrlabs/femnist").train_data()


def test_cifar_is_the_same_in_all_its_versions(tmp_path: Path) -> None:
    python, binary = known_sets.cifar_files(), known_sets.cifar_binary_files()
    unpacked = tmp_path / "cifar-10-batches-py"
    unpacked.mkdir()
    for name, content in python.items():
        (unpacked / name).write_bytes(content)
    expected = [known_sets.images(24, seed=seed) for seed in (1, 2, 3)]
    for path in (
        unpacked,
        tmp_path,  # the folder above
        known_sets.write_archive(tmp_path / "cifar-10-python.tar.gz", "cifar-10-batches-py", python),
        known_sets.write_archive(tmp_path / "cifar-10-binary.tar.gz", "cifar-10-batches-bin", binary),
    ):
        found = task(path=path)
        train, test = found.train_data(), found.test_data()
        np.testing.assert_array_equal(train.inputs, np.concatenate([expected[0][0], expected[1][0]]))
        np.testing.assert_array_equal(train.targets, np.concatenate([expected[0][1], expected[1][1]]))
        np.testing.assert_array_equal(test.inputs, expected[2][0])


def test_nothing_in_a_pickle_is_run(tmp_path: Path) -> None:
    class Harm:
        def __reduce__(self) -> Any:
            return (tmp_path / "harm").touch, ()

    (tmp_path / "data_batch_1").write_bytes(pickle.dumps({"data": Harm(), "labels": [1]}))
    with pytest.raises(TrainerError, match=r"data_batch_1 is not a CIFAR"):
        task(path=tmp_path).train_data()
    assert not (tmp_path / "harm").exists()


def test_leaf_has_images_and_texts_of_users(tmp_path: Path) -> None:
    pixels, labels = known_sets.images(12, size=28, colours=1)
    rows = (pixels.reshape(12, -1) / 255).tolist()
    known_sets.write_leaf(tmp_path / "f" / "train" / "a.json", {"u1": (rows[:4], labels[:4].tolist())})
    known_sets.write_leaf(tmp_path / "f" / "train" / "b.json", {"u2": (rows[4:8], labels[4:8].tolist())})
    known_sets.write_leaf(tmp_path / "f" / "test" / "a.json", {"u1": (rows[8:], labels[8:].tolist())})
    femnist = task(path=tmp_path / "f", person="user")
    np.testing.assert_array_equal(femnist.train_data().inputs, pixels[:8])
    np.testing.assert_array_equal(femnist.test_data().targets, labels[8:])
    assert femnist.train_groups().tolist() == [0] * 4 + [1] * 4  # type: ignore[union-attr]

    texts = [letter * 80 for letter in "abcdefgh"]
    known_sets.write_leaf(
        tmp_path / "s.json", {"ROMEO": (texts[:4], list("abca")), "JULIET": (texts[4:], list("bcab"))}
    )
    shakespeare = task(path=tmp_path / "s.json", person="user", test_share=0.2)
    assert shakespeare.train_data().inputs.shape == (6, 80)
    assert shakespeare.train_data().inputs[0].tolist() == [ord("a")] * 80


def test_a_play_is_split_into_what_each_speaker_says(tmp_path: Path) -> None:
    path = tmp_path / "play.txt"
    path.write_text(PLAY.format("a" * 60, "b: " * 40, "c" * 60))
    found = task(path=path, person="speaker", test_share=0.01)
    inputs, persons = found.train_data().inputs, found.train_groups()
    assert persons is not None
    assert len(inputs) == (60 + 1 + 60 - 80) + (120 - 80) - 1  # the two speeches of Anne are one text
    assert {chr(letter) for letter in inputs[persons == 1].unique()} == {"b", ":", " "}
    path.write_text("Nobody speaks here.")
    with pytest.raises(TrainerError, match="no speeches"):
        task(path=path).train_data()


def test_files_of_mnist_learn_with_a_convolution(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for seed, name in enumerate(("train", "t10k"), 1):
        known_sets.write_idx(tmp_path, name, *known_sets.images(64, size=28, colours=1, seed=seed))
    found = task(path=tmp_path, hidden=8)
    data, test = found.train_data(), found.test_data()
    torch.manual_seed(1)
    model = found.model()
    assert mentions(capsys.readouterr().err, "64 samples to train … 64 to test … gn-lenet with 1,864 parameters")
    step = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(20):
        step.zero_grad()
        found.loss(model(data.inputs), data.targets).backward()  # type: ignore[no-untyped-call]
        step.step()
    assert found.metric(model(test.inputs), test.targets) > 0.9


def test_the_network_for_cifar_10_has_the_size_that_studies_name() -> None:
    from peer.tasks.networks import built_model

    assert sum(part.numel() for part in built_model("gn-lenet", (3, 32, 32), 10, 0).parameters()) == 89_834


def test_only_the_persons_with_most_samples(tmp_path: Path) -> None:
    texts = ["a" * 80] * 12
    known_sets.write_leaf(
        tmp_path / "s.json",
        {"few": (texts[:1], ["a"]), "most": (texts[:8], list("aabbaabb")), "more": (texts[:3], list("bab"))},
    )
    found = task(path=tmp_path / "s.json", person="user", persons=2, test_share=0.1)
    assert sorted(set(found.train_groups().tolist())) == [1, 2]  # type: ignore[union-attr]
    with pytest.raises(TrainerError, match=r"task\.persons = 4: the set has 3"):
        task(path=tmp_path / "s.json", person="user", persons=4).train_data()


def test_a_network_of_ones_own(tmp_path: Path) -> None:
    known_sets.write_idx(tmp_path, "train", *known_sets.images(20, size=28, colours=1))
    own = tmp_path / "net.py"
    own.write_text(
        "from torch import nn\ndef model(units):\n"
        "    return nn.Sequential(nn.Flatten(), nn.BatchNorm1d(784), nn.Linear(784, units), nn.Linear(units, 4))\n"
    )
    found = task(path=tmp_path, file=own, params={"units": 5})
    assert found.model()(found.train_data().inputs).shape == (18, 4)
    own.write_text("def module(): ...\n")
    with pytest.raises(TrainerError, match=r"has no function model\(\)"):
        task(path=tmp_path, file=own).model()


@pytest.mark.parametrize(
    ("params", "complaint"),
    [
        ({}, "hub, path: give one"),
        ({"hub": "a", "path": "b"}, "hub, path: give one"),
        ({"hub": "a", "persons": 3}, "person: is missing"),
        ({"hub": "a", "hidden": 3}, r"hidden: .*multiple of 4"),
        ({"hub": "a", "file": "net.py", "model": "perceptron"}, "leave them out with file"),
    ],
)
def test_parameters_that_do_not_fit_are_refused(params: dict[str, Any], complaint: str) -> None:
    with pytest.raises(BadParameterError, match=complaint):
        tasks.check("dataset", params)


def test_what_is_no_data_set_is_refused(tmp_path: Path) -> None:
    with pytest.raises(TrainerError, match="no such file or folder"):
        task(path=tmp_path / "nothing").train_data()
    (tmp_path / "notes.md").write_text("# Notes")
    with pytest.raises(TrainerError, match=r"known format"):
        task(path=tmp_path / "notes.md").train_data()
    known_sets.write_leaf(tmp_path / "s.json", {"u": (["a", "b", "c"], ["a", "a", "a"])})
    with pytest.raises(TrainerError, match=r"'y' has only one value"):
        task(path=tmp_path / "s.json").train_data()
    known_sets.write_leaf(tmp_path / "s.json", {"u": (["a", "b", "c"], ["a", "b", "a"])})
    with pytest.raises(TrainerError, match=r"'gn-lenet'.*'char-lstm'"):
        task(path=tmp_path / "s.json", model="gn-lenet").model()
