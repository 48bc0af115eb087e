"""Learn texts, images and a language with pretrained models: tiny ones here; real ones in `tests/acceptance`."""

import contextlib
import json
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import transformers
from PIL import Image

from peer.errors import ConfigError, TrainerError
from peer.tasks.pretrained import tasks as pretrained
from peer.train.local_task import LocalTask
from peer.train.task import tasks
from peer.train.team.task_files import with_absolute_paths
from peer.train.trainer.rounds import Trainer
from tests.train.pretrained import KINDS, image_model, language_model, text_model, write_digits, write_sentences
from tests.train.sites import accuracies, site
from tests.train.tasks.test_table_task import answers, in_file
from tests.wording import mentions
from topology.registry import ComponentSpec

DIGITS = [str(digit) for digit in range(10)]


@pytest.fixture(scope="module")
def texts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return text_model(tmp_path_factory.mktemp("texts"))


@pytest.fixture(scope="module")
def tokens(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return language_model(tmp_path_factory.mktemp("tokens"))


@pytest.fixture(scope="module")
def images(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return image_model(tmp_path_factory.mktemp("images"))


def task(name: str, model: Path, **params: Any) -> LocalTask:
    built = tasks.build(name, {"model": str(model), **params})
    assert isinstance(built, LocalTask)
    return built


@pytest.mark.parametrize("name", ["text", "images", "language"])
def test_settings_are_looked_at_without_heavy_libraries(name: str) -> None:
    params = {} if name == "language" else {"classes": ["a", "b"]}
    program = f"import sys; from peer.train.task import tasks; tasks.check({name!r}, {params}); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"torch", "transformers", "peft", "pyarrow", "PIL"} & set(loaded)


def test_three_sites_with_two_kinds_of_texts_each_learn_all_four(texts: Path, tmp_path: Path) -> None:
    names = list(KINDS)
    files = [write_sentences(tmp_path / f"{n}.csv", names[n : n + 2], seed=n) for n in range(3)]
    test = write_sentences(tmp_path / "test.csv", names, seed=9)
    learned = ComponentSpec("text", {"classes": names, "model": str(texts), "train": "all", "test": str(test)})
    step = ComponentSpec("adam", {"lr": 0.005})
    *_, last = accuracies([site(learned, file, tmp_path / file.stem, step=step) for file in files], rounds=6)
    assert min(last) > 0.9


def test_two_sites_learn_each_others_language(tokens: Path, tmp_path: Path) -> None:
    names = list(KINDS)
    files = [write_sentences(tmp_path / f"{n}.csv", names[2 * n : 2 * n + 2], seed=n) for n in range(2)]
    test = write_sentences(tmp_path / "test.csv", names, seed=9)
    learned = ComponentSpec("language", {"model": str(tokens), "train": "all", "block": 16, "test": str(test)})
    step = ComponentSpec("adam", {"lr": 0.005})
    first, *_, last = accuracies([site(learned, file, tmp_path / file.stem, step=step) for file in files], rounds=5)
    assert max(first) < 1 / 50
    assert min(last) > 1 / 20


@pytest.mark.parametrize(
    ("part", "sent"),
    [("lora", {"lora_A", "lora_B", "pre_classifier", "classifier"}), ("head", {"pre_classifier", "classifier"})],
)
def test_only_what_is_trained_is_sent(part: str, sent: set[str], texts: Path, tmp_path: Path) -> None:
    file = write_sentences(tmp_path / "own.csv", KINDS)
    trainer = Trainer(
        site(
            ComponentSpec("text", {"classes": list(KINDS), "model": str(texts), "train": part}), file, tmp_path / "own"
        )
    )
    trainer.open()
    segments = [segment.name.split(".") for segment in trainer.learner.space.segments]
    assert all(sent & set(parts) for parts in segments)
    assert sent <= {part for parts in segments for part in parts}


def test_prototypes_of_texts_are_means_of_sentence_embeddings(texts: Path, tmp_path: Path) -> None:
    """One exchange of nothing but sums gives the classifier of the nearest mean, over tokens and then over texts."""
    from transformers import AutoModel

    names = list(KINDS)
    file, test = (write_sentences(tmp_path / f"{seed}.csv", names, count=40, seed=seed) for seed in (1, 9))
    params = {"classes": names, "model": str(texts), "train": "sentence", "test": str(test)}
    config = site(ComponentSpec("text", params), file, tmp_path / "own", algorithm=ComponentSpec("prototypes"))
    _, (found,) = accuracies([config], rounds=1)

    learned, encoder = task("text", texts, classes=names), AutoModel.from_pretrained(texts).eval()

    def embedded(path: Path) -> tuple[torch.Tensor, torch.Tensor]:
        batch = learned.collate(list(learned.data(str(path))))
        mask = batch["attention_mask"][..., None]
        with torch.no_grad():
            tokens = encoder(batch["input_ids"], batch["attention_mask"]).last_hidden_state
        return torch.nn.functional.normalize((tokens * mask).sum(1) / mask.sum(1)), batch["labels"]

    (known, labels), (asked, truth) = embedded(file), embedded(test)
    means = torch.stack([known[labels == number].mean(0) for number in range(len(names))])
    right = torch.cdist(asked, means).argmin(1) == truth
    assert found == pytest.approx(float(right.float().mean()))


@pytest.mark.parametrize(
    ("mode", "place"), [("cls_token", 0), ("lasttoken", 2), ("mean_sqrt_len_tokens", None), (None, None)]
)
def test_a_sentence_is_embedded_as_the_files_of_its_model_say(
    mode: str | None, place: int | None, texts: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "model"
    shutil.copytree(texts, folder)
    if mode:
        (folder / "1_Pooling").mkdir()
        (folder / "1_Pooling" / "config.json").write_text(
            json.dumps({"word_embedding_dimension": 32, f"pooling_mode_{mode}": True, "include_prompt": True})
        )
    learned = task("text", folder, classes=["a", "b"], train="sentence")
    model: Any = learned.model().eval()
    batch = learned.collate([{"text": "rain"}, {"text": "the soup was"}])
    given: list[torch.Tensor] = []
    model.classifier.register_forward_pre_hook(lambda _, inputs: given.append(inputs[0]))
    with torch.no_grad():
        model(**batch)
        tokens = model.encoder(**batch).last_hidden_state[1]
    wanted = tokens.mean(0) if place is None else tokens[place]
    torch.testing.assert_close(given[0][1] / given[0][1].norm(), wanted / wanted.norm())
    modes = [part.training for part in (model.train(), model.encoder, model.classifier)]
    assert modes == [True, False, True], "a text has the same embedding while the last layer learns"


def test_a_model_with_another_way_to_embed_sentences_is_refused(texts: Path, tmp_path: Path) -> None:
    shutil.copytree(texts, tmp_path / "model")
    (tmp_path / "model/1_Pooling").mkdir()
    (tmp_path / "model/1_Pooling/config.json").write_text('{"pooling_mode_max_tokens": true}')
    with pytest.raises(TrainerError, match=r"max_tokens.*the mean"):
        task("text", tmp_path / "model", classes=["a", "b"], train="sentence").model()


def test_what_is_frozen_is_the_same_whatever_is_drawn(texts: Path, images: Path) -> None:
    """Else members with another version of torch could not mix."""

    def frozen(learned: LocalTask, seed: int) -> dict[str, torch.Tensor]:
        torch.manual_seed(seed)
        return {name: p for name, p in learned.model().named_parameters() if not p.requires_grad}

    for name, model, part in (
        ("text", texts, "lora"),
        ("text", texts, "head"),
        ("text", texts, "sentence"),
        ("images", images, "head"),
    ):
        learned = task(name, model, classes=list(KINDS), train=part)
        one, other = frozen(learned, 1), frozen(learned, 2)
        assert len(one) > 10
        assert all(torch.equal(one[parameter], other[parameter]) for parameter in one)


def test_texts_come_from_any_table_with_their_columns(
    texts: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    learned = task("text", texts, classes=["Food", "sport"], text="Body", label="kind", max_tokens=8)
    rows = [{"body": "the soup was cold", "Kind": "food"}, {"body": "", "Kind": "sport"}, {"body": "a b", "Kind": None}]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "b.csv").write_text('kind;body\nSPORT;"the striker, the coach\nand the keeper of our captain"\n')
    samples = learned.data(str(tmp_path))
    assert [sample["labels"] for sample in samples] == [0, 1]
    assert mentions(capsys.readouterr().err, "2 rows without … left out")
    batch = learned.collate([samples[0], samples[1]])
    assert batch["input_ids"].shape == (2, 8)
    assert batch["attention_mask"].sum(1).tolist() == [4, 8]
    assert len(learned.unlabelled(str(tmp_path))) == 4
    assert set(learned.collate([{"text": "rain"}])) == {"input_ids", "attention_mask"}
    (tmp_path / "b.csv").write_text("kind,body\nspotr,the striker\n")
    with pytest.raises(ConfigError, match=r"column 'kind': 'spotr' .*Food, sport"):
        learned.data(str(tmp_path))


def test_no_token_is_lost_between_blocks(tokens: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    learned = task("language", tokens, block=8)
    text = " ".join(words for words, _ in KINDS.values())
    (tmp_path / "a.txt").write_text(text)
    (tmp_path / "b.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for _ in range(40)))
    blocks = learned.data(str(tmp_path))
    one = [2, *learned.processor(text)["input_ids"]]  # type: ignore[attr-defined]  # a tokenizer
    joined = [*blocks[0], *(token for block in list(blocks)[1:] for token in block[1:])]
    assert joined == one * 41
    assert {len(block) for block in list(blocks)[:-1]} == {8}
    batch = learned.collate([blocks[0], blocks[len(blocks) - 1]])
    foretold = (batch["labels"] != -100).sum(1).tolist()
    assert foretold == [7, (len(joined) - 1) % 7 or 7]
    monkeypatch.setattr(pretrained, "MAX_BYTES", 100)
    stream = list(learned.data(str(tmp_path)))
    assert sorted(map(tuple, stream)) == sorted(map(tuple, blocks))


def test_images_are_known_by_their_folder(images: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    learned = task("images", images, classes=["Cat", "dog"], train="all")
    place = tmp_path / "all"
    for name, colour in (("cat/a.png", "red"), ("DOG/2024/b.jpg", "blue"), ("DOG/c.PNG", "black")):
        (place / name).parent.mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (40, 30), colour).save(place / name)
    (place / "cat" / "notes.txt").write_text("not an image")
    (place / "cat" / "broken.png").write_text("not an image either")
    samples = learned.data(str(place))
    assert [sample["labels"] for sample in samples] == [1, 1, 0]
    assert samples[0]["pixel_values"].shape == (3, 32, 32)
    assert "1 damaged images are left out" in capsys.readouterr().err
    archive = shutil.make_archive(str(tmp_path / "all"), "zip", tmp_path, "all")
    assert [sample["labels"] for sample in learned.data(archive)] == [1, 1, 0]
    assert len(learned.unlabelled(str(place / "**" / "*.*"))) == 3
    (place / "cat").rename(place / "car")
    with pytest.raises(ConfigError, match=r"not in a folder.*Cat, dog"):
        learned.data(str(place))
    whole = (place / "DOG" / "c.PNG").read_bytes()
    (place / "DOG" / "c.PNG").write_bytes(whole[:-30])
    assert len(learned.unlabelled(str(place / "DOG"))) == 1
    assert "c.PNG" in capsys.readouterr().err


def test_bright_images_of_16_bits_are_scaled_and_turned_ones_stand_upright(images: Path, tmp_path: Path) -> None:
    learned = task("images", images, classes=["a", "b"], train="all")
    ramp = np.linspace(0, 1, 32)[None].repeat(32, 0)
    Image.fromarray((ramp * 255).astype(np.uint8)).save(tmp_path / "8.png")
    Image.fromarray((ramp * 65_535).astype(np.uint16)).save(tmp_path / "16.png")
    turned = Image.fromarray((ramp * 255).astype(np.uint8)).transpose(Image.Transpose.ROTATE_90)
    exif = Image.Exif()
    exif[0x0112] = 6  # to be turned by 90 degrees to the right
    turned.save(tmp_path / "turned.png", exif=exif)
    sixteen, eight, upright = (sample["pixel_values"] for sample in learned.unlabelled(str(tmp_path)))
    torch.testing.assert_close(sixteen, eight, atol=0.02, rtol=0)
    assert torch.equal(upright, eight)


def test_features_of_a_frozen_model_are_computed_once_and_give_the_same(images: Path, tmp_path: Path) -> None:
    data = str(write_digits(tmp_path, range(12)))
    torch.manual_seed(1)
    quick, slow = (task("images", images, classes=DIGITS, train=part) for part in ("head", "all"))
    samples, plain = quick.data(data), slow.data(data)
    numbers = [3, 1, 4, 1]
    assert set(quick.collate(samples.__getitems__(numbers))) == {"pixel_values", "labels"}, "without a model yet"
    model = quick.model()
    batch = quick.collate(samples.__getitems__(numbers))
    pixels = slow.collate([plain[number] for number in numbers])
    model.train()
    for layer in model.base_model.modules():
        layer.eval()
    torch.testing.assert_close(quick.loss(model, batch), slow.loss(model, pixels))
    torch.testing.assert_close(quick.answers(model, batch).scores, slow.answers(model, pixels).scores)
    shutil.rmtree(tmp_path)  # what is known is not read again
    assert torch.equal(samples.__getitems__([4])["features"][0], batch["features"][2])
    from peer.tasks.pretrained.sets import ImageSet

    in_another_process = pickle.loads(pickle.dumps(samples))
    assert isinstance(in_another_process, ImageSet), "which has no model"


def test_a_text_is_embedded_once_and_learned_as_before(texts: Path, tmp_path: Path) -> None:
    learned = task("text", texts, classes=list(KINDS), train="sentence")
    samples = learned.data(str(write_sentences(tmp_path / "own.csv", KINDS)))
    whole = learned.collate(samples.__getitems__([3, 1, 4, 1]))
    model: Any = learned.model()
    batch = learned.collate(samples.__getitems__([3, 1, 4, 1]))
    torch.testing.assert_close(learned.loss(model, batch), learned.loss(model, whole))
    torch.testing.assert_close(learned.answers(model, batch).scores, learned.answers(model, whole).scores)
    model.encoder = None  # what is known is not computed again
    assert torch.equal(samples.__getitems__([4])["features"][0], batch["features"][2])


def test_counters_of_a_frozen_model_stand_still(images: Path, tmp_path: Path) -> None:
    learned = ComponentSpec("images", {"classes": DIGITS, "model": str(images)})
    trainer = Trainer(site(learned, write_digits(tmp_path / "own", range(20)), tmp_path / "state"))
    trainer.open()
    trainer.train(0)
    counters = [t for name, t in trainer.learner.model.named_buffers() if name.endswith("num_batches_tracked")]
    assert counters
    assert not any(map(int, counters))
    assert {segment.name.split(".")[0] for segment in trainer.learner.space.segments} == {"classifier"}


@pytest.mark.parametrize(("given", "is_frozen"), [({}, True), ({"batch_norm": "trained"}, False)])
def test_a_new_swarm_tunes_a_whole_model_with_the_pretrained_batch_statistics(given, is_frozen, images, tmp_path):
    params = tasks.piece("images").completed({"classes": DIGITS, "model": str(images), "train": "all", **given}, "")
    trainer = Trainer(site(ComponentSpec("images", params), write_digits(tmp_path / "own", range(20)), tmp_path / "s"))
    before = {name: tensor.clone() for name, tensor in trainer.learner.model.state_dict().items()}
    trainer.train(0)
    changed = " ".join(name for name, one in trainer.learner.model.state_dict().items() if not one.equal(before[name]))
    assert "convolution" in changed
    assert ("normalization" not in changed) == is_frozen


def test_a_model_without_layers_for_adapters_is_refused_in_one_line(images: Path) -> None:
    with pytest.raises(TrainerError, match=r'resnet .*LoRA.*set train = "head" or "all"'):
        task("images", images, classes=DIGITS, train="lora").model()


def test_a_model_that_is_not_there_is_one_line(tmp_path: Path) -> None:
    with pytest.raises(TrainerError, match="cannot be loaded") as caught:
        task("text", tmp_path / "none", classes=DIGITS).model()
    assert "\n" not in str(caught.value)


def test_a_whole_model_is_trained_in_small_steps_and_a_single_layer_in_large_ones() -> None:
    text = tasks.piece("text")
    assert issubclass(text, LocalTask)
    assert text.step_for({"train": "all"}).params["lr"] < text.step_for({}).params["lr"] / 10
    assert text.step_for({"train": "sentence"}).params["lr"] > 2 * text.step_for({}).params["lr"]


def test_founders_are_proposed_columns_classes_and_a_model(texts: Path, images: Path, tmp_path: Path) -> None:
    file = write_sentences(tmp_path / "own.csv", ("food", "money"))
    proposed = tasks.piece("text").propose(str(file), answers("text", "label", "food, money, sport", str(texts)))  # type: ignore[union-attr]
    assert proposed == {"text": "text", "label": "label", "classes": ["food", "money", "sport"], "model": str(texts)}
    digits = write_digits(tmp_path / "digits", range(20), only=(1, 2))
    asked = answers("1, 2, 3", str(images))
    assert tasks.piece("images").propose(str(digits), asked) == {
        "classes": ["1", "2", "3"],
        "contrast": "stretched",
        "model": str(images),
    }
    proposed = tasks.piece("language").propose(str(file), answers("text", str(texts)))  # type: ignore[union-attr]
    assert proposed == {"text": "text", "model": str(texts)}
    for name, path, given, message in (
        ("images", digits / "1", (), "expected a folder for each class"),
        ("images", file, (), "no images"),
        ("language", digits, (), "no file that ends in"),
        ("language", file, ("text", "no model!"), "model 'no model!': not a folder, and not available"),
    ):
        with pytest.raises(ConfigError, match=message):
            tasks.piece(name).propose(str(path), answers(*given))  # type: ignore[union-attr]


def rows(*columns: str, count: int = 60) -> str:
    """Return a table: `{n}` in a cell is its row's number, `{two}` one of two."""
    lines = [",".join(columns).format(n=n, two=n % 2, part=n / 7) for n in range(count)]
    return "\n".join([",".join(f"c{place}" for place in range(len(columns))), *lines])


@pytest.mark.parametrize(
    ("name", "table", "message"),
    [
        ("text", rows("{part}", "{two}"), "--task table"),
        ("text", rows("2024-01-{n:02}", "{two}", count=28), "no column has texts"),
        ("text", rows("{part}", "Iris {two}", "{two}"), "no column has texts.*if one has: --param text=COLUMN"),
        ("text", rows("P-{n}", "{two}").replace("c0", "patient_id"), "no column has texts"),
        ("text", rows("the soup {n} was cold"), "--task language"),
        ("text", rows("the soup {n} was cold", "{part}"), "no column has the classes"),
        ("text", rows("the soup {n} was cold", "soup {n}"), "no column has the classes"),
        ("language", rows("{part}", "{two}"), "no column has texts"),
        ("table", rows("the soup was cold"), "expected two columns at least"),
        ("table", rows("NA", "NA"), "expected two columns at least"),
    ],
)
def test_tables_of_another_kind_than_the_task_found_no_swarm(
    name: str, table: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=message):
        tasks.piece(name).propose(str(in_file(tmp_path, table)), answers())  # type: ignore[union-attr]


@pytest.mark.parametrize(
    ("table", "columns"),
    [
        (rows("{two}", "the soup {n} was cold", "{part}"), ("c1", "c0")),
        (rows("soup{n}", "{two}.5"), ("c0", "c1")),  # half stars
        (rows("we ordered {two} again", "{two}"), ("c0", "c1")),
        (rows("good {two}", "{two}").replace("c0", "Text"), ("Text", "c1")),
        (rows("{n}", "soup{n}", "{n}").replace("c2", "label"), ("c1", "label")),
    ],
)
def test_columns_with_texts_and_with_classes_are_found(
    table: str, columns: tuple[str, str], texts: Path, tmp_path: Path
) -> None:
    def ask(question: str, proposed: str, parameter: str = "") -> str:
        return str(texts) if question.startswith("Pretrained") else proposed

    found = tasks.piece("text").propose(str(in_file(tmp_path, table)), ask)  # type: ignore[union-attr]
    assert (found["text"], found["label"]) == columns


@pytest.mark.parametrize(
    ("content", "is_text"),
    [
        (b"0.5 1.25\n3 4e-5\n", False),
        (b"a;b\n" + b"0,5;1\n" * 60, False),
        (b" \n\n", False),
        (b"12 men\n", True),
        ("\ufeffregen".encode("utf-16-le"), True),
    ],
)
def test_a_language_is_learned_from_words(content: bytes, is_text: bool, texts: Path, tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_bytes(content)
    with contextlib.nullcontext() if is_text else pytest.raises(ConfigError, match="has no texts; --task table"):
        tasks.piece("language").propose(str(tmp_path), answers(str(texts)))  # type: ignore[union-attr]


# Pretrained models are data: no pickle is read, and no code of a model runs.


CAUSAL = "AutoModelForCausalLM"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    config = transformers.GPT2Config(
        vocab_size=8, n_positions=8, n_embd=4, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0
    )
    transformers.GPT2LMHeadModel(config).save_pretrained(tmp_path)
    return tmp_path


def test_a_pickle_is_not_read(folder: Path) -> None:
    state = task("language", folder, train="all").model().state_dict()
    torch.save(state, folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()
    with pytest.raises(TrainerError, match="cannot be loaded"):
        task("language", folder, train="all").model()


def test_code_of_a_model_does_not_run(folder: Path) -> None:
    settings = json.loads((folder / "config.json").read_text())
    settings |= {"model_type": "another", "auto_map": {"AutoConfig": "code.C", CAUSAL: "code.M"}}
    (folder / "config.json").write_text(json.dumps(settings))
    (folder / "code.py").write_text("raise SystemExit('this code ran')")
    with pytest.raises(TrainerError, match="cannot be loaded"):
        task("language", folder, train="all").model()


def test_a_site_keeps_the_founders_model_under_another_path(images: Path, tmp_path: Path) -> None:
    agreed = ComponentSpec("images", {"classes": ["cat", "dog"], "model": str(tmp_path / "of-the-founder")})
    with pytest.raises(TrainerError, match="join --model FOLDER"):
        tasks.build("images", with_absolute_paths(agreed, tmp_path).params).model()
    assert tasks.build("images", with_absolute_paths(agreed, tmp_path, images).params).model().num_labels == 2
