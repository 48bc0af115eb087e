"""Snapshots with a codec, and snapshots with several channels."""

from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import pytest
import safetensors.numpy
import torch

from aggregation import codecs
from aggregation.algorithms import registry as algorithms
from aggregation.codecs import Codec
from aggregation.codecs.models import SENT
from aggregation.codecs.quantizers import IdentityCodec
from aggregation.neighbourhood import Ctx, block
from aggregation.param_space import ParamSpace
from aggregation.store import MessageLayout, Store
from peer.config.swarm_file import MethodSettings, example_swarm
from peer.errors import ConfigError, TrainerError
from peer.planning.checks import check_components
from peer.store.tensor_file import snapshot_size
from peer.system.atomic import Disk, HashingWriter
from peer.train.client.requests import Slot
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import snapshot_form
from tests.train.samples import digits, slot_of
from topology.registry import ComponentSpec

BYTE = ComponentSpec("block-quant")
PARTS = ComponentSpec("top-k", {"ratio": 0.1})
CODECS = {
    "a byte an entry": BYTE,
    "half a byte, drawn": ComponentSpec("block-quant", {"bits": 4, "rounding": "stochastic"}),
    "float32": ComponentSpec("identity"),
    "bfloat16": ComponentSpec("identity", {"dtype": "bfloat16"}),
    "float16": ComponentSpec("half"),
    "largest changes": PARTS,
    "at random": ComponentSpec("random-k", {"ratio": 0.2}),
}
every_codec = pytest.mark.parametrize("codec", CODECS.values(), ids=CODECS)


def trained(folder: Path, codec: ComponentSpec | None, index: int = 0, **changes: object) -> tuple[Trainer, Slot]:
    """Return a trainer after the local steps of its first round, and its snapshot."""
    trainer = Trainer(digits(folder / str(index), index, codec=codec, **changes))
    opened = trainer.open()
    return trainer, slot_of(opened, trainer.train(0), 0, author=bytes([97 + index]))


@every_codec
def test_what_is_written_is_read_and_mixed(codec: ComponentSpec, tmp_path: Path) -> None:
    """Two peers mix what the other's file decodes to with weight 1/2, entry by entry where it arrived."""
    (one, _), (two, slot) = trained(tmp_path, codec), trained(tmp_path, codec, 1)
    own, theirs = one.learner.x.clone(), two.learner.x.clone()
    assert one.admit(slot.path, slot.manifest).reason == ""
    read = one.learner.format.read([slot.path], own)
    decoded = read.models.slot(0, slice(None), own.device)[0].clone()
    error = float((decoded - theirs).norm() / theirs.norm())
    if one.learner.format.is_whole:
        assert read.arrived is None
        assert error < (0.2 if codec.params.get("bits") == 4 else 0.01)
    else:
        assert read.arrived is not None
        arrived = read.arrived[0, 0]
        assert 0.05 < float(arrived.double().mean()) < 0.25
        assert torch.equal(decoded[arrived], theirs[arrived])
        assert torch.equal(decoded[~arrived], own[~arrived])
    one.mix(0, 1, 1, [slot])
    torch.testing.assert_close(one.learner.x, (own + decoded) / 2, rtol=1e-5, atol=1e-7)


@every_codec
def test_a_snapshot_is_a_safetensors_file_of_the_size_that_was_announced(codec: ComponentSpec, tmp_path: Path) -> None:
    trainer, slot = trained(tmp_path, codec)
    size_bytes = slot.path.stat().st_size
    assert slot.manifest.size_bytes == size_bytes == trainer.learner.format.size_bytes
    tensors = safetensors.numpy.load_file(slot.path) if codec.params.get("dtype") != "bfloat16" else {}
    assert all(np.isfinite(tensor).all() for tensor in tensors.values())
    if codec.name != "identity":
        assert size_bytes < 0.85 * snapshot_size(trainer.learner.space.width)


def test_a_byte_an_entry_is_a_quarter_of_the_bytes(tmp_path: Path) -> None:
    trainer, slot = trained(tmp_path, BYTE, task=ComponentSpec("digits-mlp", {"hidden": 512}))
    assert slot.manifest.size_bytes < 0.26 * snapshot_size(trainer.learner.space.width)


def test_the_own_model_is_not_rounded(tmp_path: Path) -> None:
    """Without neighbours a codec makes no difference."""
    (plain, _), (coded, _) = trained(tmp_path / "plain", None), trained(tmp_path / "coded", BYTE)
    for round in range(2):
        plain.train(round), coded.train(round)
        plain.mix(round, round + 1, 0, [])
        coded.mix(round, round + 1, 0, [])
    assert torch.equal(plain.learner.x, coded.learner.x)


@every_codec
def test_a_snapshot_can_be_written_again_and_is_the_same(codec: ComponentSpec, tmp_path: Path) -> None:
    """As after a full disk: what the codec remembers changes once per exchange, not with each writing."""
    trainer, slot = trained(tmp_path, codec)
    assert trainer.snapshot().sha256 == trainer.train(0).sha256 == slot.manifest.sha256


@every_codec
def test_it_resumes_to_the_bit(codec: ComponentSpec, tmp_path: Path) -> None:
    _, slot = trained(tmp_path / "neighbour", codec)
    assert resumed(tmp_path / "parts", codec, slot) == unbroken(tmp_path / "whole", codec, slot)


def unbroken(folder: Path, codec: ComponentSpec, slot: Slot) -> list[bytes]:
    trainer = Trainer(digits(folder, 2, codec=codec, local_steps=2))
    trainer.open()
    found = []
    for round in range(2):
        found.append(trainer.train(round).sha256)
        trainer.mix(round, round + 1, 1, [slot])
    return [*found, trainer.snapshot().sha256]


def resumed(folder: Path, codec: ComponentSpec, slot: Slot) -> list[bytes]:
    """The same, stopped and started after each step, or killed after publishing: a new trainer does it again."""
    found = []
    for round in range(2):
        for saves in (False, True):
            part = Trainer(digits(folder, 2, codec=codec, local_steps=2))
            part.open()
            found.append(part.train(round).sha256)
            if saves:
                part.close()
        assert found.pop() == found[-1]
        part = Trainer(digits(folder, 2, codec=codec, local_steps=2))
        part.open()
        part.mix(round, round + 1, 1, [slot])
        part.saver.writer.wait()  # a thread writes the checkpoint
    last = Trainer(digits(folder, 2, codec=codec, local_steps=2))
    last.open()
    return [*found, last.snapshot().sha256]


def test_what_was_not_sent_is_sent_later(tmp_path: Path) -> None:
    """With a tenth a round all entries that differ have been told after ten rounds, and then nothing differs."""
    trainer, _ = trained(tmp_path, PARTS)
    store, width = trainer.learner.state.store, trainer.learner.space.width
    moved = store["x"].clone()
    told = torch.zeros(width, dtype=torch.bool)
    for _ in range(10):
        told |= trainer.learner.format.read([trainer.snapshot().path], torch.zeros(width)).arrived[0, 0]  # type: ignore[index]
        trainer.learner.format.note_sent(store, moved, trainer.learner.outgoing()[1])
    assert bool((told | (store[SENT][0] == moved[0])).all())
    assert torch.equal(store[SENT], moved)


def test_one_begins_with_a_whole_model_and_not_with_a_part(tmp_path: Path) -> None:
    _, slot = trained(tmp_path, BYTE)
    newcomer = Trainer(digits(tmp_path / "new", 3, codec=BYTE))
    assert newcomer.open().is_whole
    newcomer.adopt(slot.path, 5)
    decoded = newcomer.learner.format.read([slot.path], newcomer.learner.x).models.slot(
        0, slice(None), newcomer.learner.x.device
    )[0]
    assert torch.equal(newcomer.learner.x, decoded)
    _, part = trained(tmp_path / "parts", PARTS)
    other = Trainer(digits(tmp_path / "other", 3, codec=PARTS))
    assert not other.open().is_whole
    with pytest.raises(TrainerError, match="only parts of models"):
        other.adopt(part.path, 5)


# Files of others ----------------------------------------------------------------------------------------------------


def changed(slot: Slot, name: str, change: Callable[[torch.Tensor], object]) -> Slot:
    """Write the file once more, with one tensor changed in place."""
    tensors = {key: torch.from_numpy(value) for key, value in safetensors.numpy.load_file(slot.path).items()}
    change(tensors[name])
    path = slot.path.with_suffix(".changed")
    path.write_bytes(safetensors.numpy.save({key: tensor.numpy() for key, tensor in tensors.items()}))
    return msgspec.structs.replace(slot, path=path)


BAD_VALUES: list[tuple[str, ComponentSpec, str, Callable[[torch.Tensor], object], str]] = [
    ("a scale that is NaN", BYTE, "scale", lambda t: t[0].fill_(torch.nan), "not_finite"),
    ("an infinite scale", BYTE, "scale", lambda t: t[0].fill_(torch.inf), "not_finite"),
    ("a scale below zero", BYTE, "scale", lambda t: t[0].neg_(), "bad_file"),
    ("levels that no scale gives", BYTE, "levels", lambda t: t.fill_(-128), "bad_file"),
    ("huge scales", BYTE, "scale", lambda t: t.fill_(1e30), "norm_too_large"),
    ("a value that is NaN", PARTS, "values", lambda t: t[3].fill_(torch.nan), "not_finite"),
    ("huge values", PARTS, "values", lambda t: t.fill_(1e30), "norm_too_large"),
    ("indices out of range", PARTS, "index", lambda t: t.fill_(255), "bad_file"),
    ("no indices", PARTS, "index", lambda t: t.zero_(), "bad_file"),
]


@pytest.mark.parametrize(
    ("codec", "name", "change", "reason"), [bad[1:] for bad in BAD_VALUES], ids=[bad[0] for bad in BAD_VALUES]
)
def test_values_that_no_codec_writes_are_refused(
    codec: ComponentSpec, name: str, change: Callable[[torch.Tensor], object], reason: str, tmp_path: Path
) -> None:
    (one, _), (_, slot) = trained(tmp_path, codec), trained(tmp_path, codec, 1)
    assert one.admit(changed(slot, name, lambda tensor: tensor).path, slot.manifest).reason == ""
    assert one.admit(changed(slot, name, change).path, slot.manifest).reason == reason


def test_a_file_of_another_form_is_refused(tmp_path: Path) -> None:
    one, _ = trained(tmp_path, BYTE)
    for number, (other, reason) in enumerate(
        [
            (None, "bad_file"),
            (PARTS, "bad_file"),
            (ComponentSpec("block-quant", {"block": 64}), "wrong_shape"),
            (ComponentSpec("block-quant", {"bits": 4}), "wrong_shape"),
        ]
    ):
        _, slot = trained(tmp_path / str(number), other, 1)
        assert one.admit(slot.path, slot.manifest).reason == reason


def test_a_file_that_changed_after_admission_is_no_crash_of_native_code(tmp_path: Path) -> None:
    (one, _), (_, slot) = trained(tmp_path, BYTE), trained(tmp_path, BYTE, 1)
    bad = changed(slot, "levels", lambda t: t.fill_(-128))
    with pytest.raises(TrainerError, match="was admitted, but is now"):
        one.mix(0, 1, 1, [bad])


# What cannot be -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("method", "line"),
    [
        (MethodSettings(codec=ComponentSpec("top-q")), "method.codec: unknown codec 'top-q'"),
        (MethodSettings(codec=ComponentSpec("top-k", {"ratio": 2})), "method.codec: .*ratio"),
        (MethodSettings(codec=ComponentSpec("sign")), r"method.codec: codec 'sign'.*too much"),
        (MethodSettings(codec=ComponentSpec("sketch")), "without memory at the receivers"),
        (MethodSettings(codec=ComponentSpec("powersgd")), r"increments.*'choco'"),
        (MethodSettings(codec=ComponentSpec("dct-top-k")), "blurs too much"),
        (MethodSettings(codec=ComponentSpec("random-k", {"unbiased": True})), "blurs too much"),
        (MethodSettings(codec=PARTS, algorithm=ComponentSpec("d2")), r"algorithm 'd2'.*whole models"),
        (MethodSettings(codec=PARTS, mixer=ComponentSpec("bristle")), r"mixer 'bristle'.*whole"),
    ],
)
def test_what_cannot_be_sent_is_refused_before_it_starts(method: MethodSettings, line: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=line):
        check_components(msgspec.structs.replace(example_swarm(), method=method), tmp_path / "swarm.toml")


@pytest.mark.parametrize(
    "method",
    [
        *(MethodSettings(codec=codec) for codec in CODECS.values()),
        MethodSettings(codec=BYTE, mixer=ComponentSpec("krum", {"f": 1})),
        MethodSettings(codec=PARTS, mixer=ComponentSpec("coverage-mean")),
        MethodSettings(codec=PARTS, mixer=ComponentSpec("median")),
        MethodSettings(codec=PARTS, mixer=ComponentSpec("krum", {"f": 1})),
    ],
    ids=str,
)
def test_what_can_be_sent_is_not(method: MethodSettings, tmp_path: Path) -> None:
    check_components(msgspec.structs.replace(example_swarm(), method=method), tmp_path / "swarm.toml")


class Foreign(IdentityCodec):
    """Of another package, and says nothing of models."""

    def __init__(self, config: IdentityCodec.Config) -> None:
        super().__init__(config)
        self.carries = Codec.carries


def test_a_codec_of_another_package_that_does_not_say_so_is_refused_by_the_trainer(tmp_path: Path) -> None:
    codecs.registry.register("foreign")(Foreign)
    try:
        method = MethodSettings(codec=ComponentSpec("foreign"))
        check_components(msgspec.structs.replace(example_swarm(), method=method), tmp_path / "swarm.toml")
        with pytest.raises(TrainerError, match="without memory at the receivers"):
            Trainer(digits(tmp_path, codec=ComponentSpec("foreign"))).open()
    finally:
        codecs.registry.unregister("foreign")


def test_the_ctx_of_a_snapshot_is_that_of_its_round(tmp_path: Path) -> None:
    """What is drawn for it differs from round to round, or the same entries would be sent for ever."""
    trainer, slot = trained(tmp_path, CODECS["at random"])
    ctx: Ctx = trainer.learner.outgoing()[1]
    assert ctx.t.tolist() == [0]
    first = trainer.learner.format.read([slot.path], trainer.learner.x).arrived
    trainer.mix(0, 1, 0, [])
    second = trainer.learner.format.read([trainer.train(1).path], trainer.learner.x).arrived
    assert first is not None
    assert second is not None
    assert not torch.equal(first, second)


# Messages of several channels as files: whole ones, and those that lack what is part of some exchanges only.


SPACE = ParamSpace.from_module(torch.nn.Linear(4, 3))
FORM = MessageLayout(algorithms.build("distributed-lion", {}).channels, SPACE)
FILES = snapshot_form(None, FORM)


def message(**changes):
    signs = torch.tensor([[1.0, -1.0, -1.0] * 5])
    return FORM.pack({"x": torch.linspace(-1, 1, 15)[None], "sign": signs, "is_cast": torch.ones(1, 1)} | changes)


def written(folder, row):
    path = folder / "message"
    with path.open("wb") as file:
        FILES.written(Store(x=row), row, None).write(HashingWriter(Disk(), file.fileno()))
    return path


@pytest.mark.parametrize("is_short", [False, True])
def test_what_was_sent_is_read(tmp_path, is_short):
    row = message()
    FORM.shorten(row, torch.tensor([0 if is_short else 1]))
    path = written(tmp_path, row)
    assert path.stat().st_size == FILES.sizes_bytes[0 if is_short else 1]
    reason, size = FILES.look(path, SPACE)
    assert (reason, size > 0) == ("", not is_short)
    found = block(FILES.read([path], row[0, :15]).models, slice(None), torch.device("cpu"))[:, 0]
    assert torch.equal(found.nan_to_num(7.0), row.nan_to_num(7.0))


def test_what_is_there_is_not_taken_for_left_out(tmp_path):
    x = torch.zeros(1, 15)
    x[0, 3] = torch.nan
    assert FILES.look(written(tmp_path, message(x=x)), SPACE)[0] == "not_finite"
