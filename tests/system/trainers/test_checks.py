"""The check for wrong labels, and models under masks."""

import itertools
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from torch import Tensor

from peer.config.swarm_file import PrivacySettings
from peer.core.merge.secret_member import Group, Masks, MergeAttempt, SignedKeys
from peer.core.messages import PeerId
from peer.errors import TrainerError
from peer.identity import Identity, peer_id_of
from peer.learning.protocols.masking import MaskKeys
from peer.store.incarnation import SEQ_PER_INCARNATION
from peer.train.client.requests import LabelSuspects
from peer.train.client.version_requests import Measure
from peer.train.tensors import PIECE_ENTRIES
from peer.train.trainer.label_check import LATE
from peer.train.trainer.merges.masking import LARGEST, UNIT, mean_without, write_masked
from peer.train.trainer.rounds import Trainer
from tests.train.samples import slot_of
from tests.train.team import opened, team
from topology.registry import ComponentSpec

AUTHORS = b"abcd"
SITE = """
    def data(path):
        x, y = pairs(200, seed={index})
        x, y = (part[y >= 0] for part in (x + {shift}, (x.sum(1) > {level}).long()))
        return TensorDataset(x, {labels})
"""
HONEST = "y"
SWAPPED = "1 - y"


def site(folder: Path, index: int, labels: str = HONEST, **changes: object) -> Trainer:
    """A device whose inputs and share of classes are its own."""
    source = SITE.format(index=index, shift=0.2 * index, level=0.8 * index - 1, labels=labels)
    fast = ComponentSpec("adam", {"lr": 0.02})
    return opened(team(folder / str(index), source, node=f"peer-{index}", step=fast, **changes))


def suspects(trainers: list[Trainer], round: int = 0, restarted: int | None = None) -> list[LabelSuspects]:
    """Have all train a round and mix the models of all others; return whose labels each one doubts."""
    slots = []
    for index, trainer in enumerate(trainers):
        slot = slot_of(
            trainer.reconfigure(trainer.learner.config), trainer.train(round), round, author=AUTHORS[index : index + 1]
        )
        seq = slot.manifest.seq + SEQ_PER_INCARNATION * (index == restarted)
        slots.append(msgspec.structs.replace(slot, manifest=msgspec.structs.replace(slot.manifest, seq=seq)))
    found = []
    for index, trainer in enumerate(trainers):
        others = [slot for other, slot in enumerate(slots) if other != index]
        found.append(trainer.mix(round, round + 1, 3, others).label_doubts)
    return found


def doubts_after(trainers: list[Trainer], rounds: int) -> list[LabelSuspects]:
    return [suspects(trainers, round) for round in range(rounds)][-1]


def named(index: int) -> LabelSuspects:
    return LabelSuspects(members=(peer_id_of(AUTHORS[index : index + 1] * 32),), classes=("0", "1"))


def test_sites_that_differ_honestly_are_in_no_doubt(tmp_path: Path) -> None:
    trainers = [site(tmp_path, index) for index in range(4)]
    assert doubts_after(trainers, LATE) == [LabelSuspects()] * 4


def test_sites_that_know_other_classes_are_in_no_doubt(tmp_path: Path) -> None:
    source = """
        def model(): return nn.Linear(4, 4)
        def data(path):
            x, _ = pairs(400, seed={index})
            y = x.argmax(1)
            return TensorDataset(*(part[(y != {index}) & (y != ({index} + 1) % 4)] for part in (x, y)))
    """
    trainers = []
    for index in range(4):
        config = team(tmp_path / str(index), source.format(index=index), node=f"peer-{index}")
        trainers.append(opened(config))
    assert doubts_after(trainers, LATE) == [LabelSuspects()] * 4


@pytest.mark.parametrize("wrong", [0, *(pytest.param(index, marks=pytest.mark.slow) for index in (1, 2, 3))])
def test_swapped_labels_are_found_there_and_by_all_others(tmp_path: Path, wrong: int) -> None:
    trainers = [site(tmp_path, index, SWAPPED if index == wrong else HONEST) for index in range(4)]
    own = LabelSuspects(own=True, classes=("0", "1"))
    assert doubts_after(trainers, LATE) == [own if index == wrong else named(wrong) for index in range(4)]


def test_a_newcomer_that_began_with_a_wrong_model_changes_nothing(tmp_path: Path) -> None:
    trainers = [site(tmp_path, index, SWAPPED if index == 1 else HONEST) for index in range(4)]
    wrong = slot_of(trainers[1].reconfigure(trainers[1].learner.config), trainers[1].train(0), 0)
    suspects(trainers[:3])
    trainers[3].adopt(wrong.path, 1)
    assert [suspects(trainers, round)[0] for round in range(1, LATE + 1)][-1] == named(1)


def test_a_device_that_corrects_its_labels_is_compared_anew(tmp_path: Path) -> None:
    trainers = [site(tmp_path, index, SWAPPED if index == 3 else HONEST) for index in range(4)]
    assert doubts_after(trainers, LATE)[0] == named(3)
    trainers[3] = site(tmp_path / "again", 3)
    trainers[3].mix(0, LATE, 3, [])
    found = [suspects(trainers, round, restarted=3)[0] for round in range(LATE, 2 * LATE)]
    assert found == [named(3)] * (LATE - 1) + [LabelSuspects()]


def test_with_noise_labels_are_compared_with_nothing(tmp_path: Path) -> None:
    private = PrivacySettings(noise=1e-6, clip=1e6)
    trainers = [site(tmp_path, index, SWAPPED if index == 3 else HONEST, privacy=private) for index in range(4)]
    assert doubts_after(trainers, LATE) == [LabelSuspects()] * 4


# Models that were trained alone.


def test_a_model_is_alone_until_it_mixes_or_is_replaced(tmp_path: Path) -> None:
    trainer, other, newcomer = (site(tmp_path, index) for index in range(3))
    trainer.mix(0, 1, 0, [])
    trainer.close()
    trainer = site(tmp_path, 0)
    assert trainer.train(1).is_alone, "also after a restart"
    slot = slot_of(other.reconfigure(other.learner.config), other.train(0), 0)
    trainer.mix(1, 2, 1, [slot])
    trainer.close()
    assert not site(tmp_path, 0).train(2).is_alone
    newcomer.adopt(slot.path, 1)
    assert not newcomer.train(1).is_alone


def test_measuring_a_model_changes_no_result(tmp_path: Path) -> None:
    trainer, twin, other = site(tmp_path, 0), site(tmp_path / "twin", 0), site(tmp_path, 3)
    own, foreign = trainer.train(0), other.train(0)
    assert trainer.do(Measure(own.path)).sums == own.own_accuracy.sums
    assert trainer.do(Measure(foreign.path)).sums not in (None, own.own_accuracy.sums)
    (tmp_path / "bad").write_bytes(b"no model")
    assert trainer.do(Measure(tmp_path / "bad")).sums is None
    for one in (trainer, twin):
        one.mix(0, 1, 0, [])
    assert trainer.train(1).sha256 == twin.train(1).sha256


@pytest.mark.parametrize("changes", [{"has_secret_merge": True}, {"codec": ComponentSpec("block-quant")}])
def test_hidden_data_and_lossy_snapshots_are_not_compared(tmp_path: Path, changes: dict[str, object]) -> None:
    trainer = site(tmp_path, 0, **changes)
    trained = trainer.train(0)
    assert (trained.is_alone, trainer.do(Measure(trained.path)).sums) == (False, None)


# What travels in a secret merge, and what comes out of it.


WIDTH = PIECE_ENTRIES + 1000
IDENTITIES = sorted((Identity(name.encode() * 32) for name in "abcde"), key=lambda identity: identity.peer_id)


class Merge:
    """Models of members, each masked for a sum of all, in files."""

    def __init__(self, folder: Path, models: list[Tensor], merge: bytes = b"merge") -> None:
        self.keys = {one.peer_id: MaskKeys.of(one, one.public_key, merge) for one in IDENTITIES[: len(models)]}
        self.members = list(self.keys)
        attempt = MergeAttempt(1, self.members[0])
        joins = tuple(SignedKeys(name, keys.keys(attempt)) for name, keys in self.keys.items())
        self.group = Group(attempt, tuple(self.members), joins)
        boxes = [keys.boxes(self.group, 3) for keys in self.keys.values()]
        self.paths, self.shares = {}, []
        for place, (name, model) in enumerate(zip(self.members, models, strict=True)):
            self.paths[name] = folder / name
            assert write_masked(self.paths[name], model, self.keys[name].masks(self.group))
            shares = self.keys[name].shares(self.group, [box[place] for box in boxes])
            assert shares is not None
            self.shares.append(shares)

    def left(self, summed: list[PeerId], opened: list[PeerId]) -> Masks | None:
        """Return what is left of the masks in the sum of some, when those of `opened` open their shares."""
        keys, places = self.keys[self.members[0]], [self.members.index(name) for name in opened]
        secrets = [
            keys.secret({place: self.shares[place][owner][name in summed] for place in places})
            for owner, name in enumerate(self.members)
        ]
        return keys.left(self.group, summed, secrets)

    def mean(self, summed: list[PeerId], masks: Masks) -> Tensor:
        mean = torch.empty(WIDTH)
        mean_without([self.paths[name] for name in summed], masks, mean)
        return mean


def models(num: int, scale: float = 1.0) -> list[Tensor]:
    rng = torch.Generator().manual_seed(1)
    return [scale * torch.randn(WIDTH, generator=rng) for _ in range(num)]


@pytest.mark.parametrize("scale", [1e-4, 1.0, 1e5])
@pytest.mark.parametrize("num_lost", [0, 1, 2])
def test_the_result_is_the_plain_mean(tmp_path: Path, num_lost: int, scale: float) -> None:
    given = models(5, scale)
    merge = Merge(tmp_path, given)
    summed, opened = merge.members[num_lost:], merge.members[-3:]  # one more has died since when two are lost
    masks = merge.left(summed, opened)
    assert masks is not None
    plain = torch.stack(given[num_lost:]).double().mean(dim=0)
    error = (merge.mean(summed, masks).double() - plain).abs()
    assert bool((error <= UNIT / 2 + plain.abs() * torch.finfo(torch.float32).eps).all())


def test_less_than_the_threshold_opens_nothing(tmp_path: Path) -> None:
    merge = Merge(tmp_path, models(5))
    assert merge.left(merge.members[1:], merge.members[3:]) is None


def test_what_travels_looks_like_noise_whatever_the_model(tmp_path: Path) -> None:
    merge = Merge(tmp_path, [torch.zeros(WIDTH), *models(3)])
    for name in merge.members:
        content = np.fromfile(merge.paths[name], np.uint8)
        counts = np.bincount(content, minlength=256)
        expected = len(content) / 256
        assert abs(counts - expected).max() < 6 * expected**0.5
        assert abs(np.unpackbits(content).mean() - 0.5) < 0.002


def test_the_same_model_under_other_keys_has_nothing_in_common(tmp_path: Path) -> None:
    model = models(1)[0]
    (tmp_path / "other").mkdir()
    one = Merge(tmp_path, 3 * [model])
    other = Merge(tmp_path / "other", 3 * [model], b"another merge")
    files = [np.fromfile(merge.paths[name], "<u8") for merge in (one, other) for name in merge.members]
    for a, b in itertools.combinations(files, 2):
        assert not (a == b).any()


def test_no_part_of_the_sum_shows_a_model(tmp_path: Path) -> None:
    """Whoever has all files and all that is opened for the sum of all learns of no smaller sum."""
    given = models(4)
    merge = Merge(tmp_path, given)
    whole = merge.left(merge.members, merge.members[:3])
    assert whole is not None
    for size in (1, 2, 3):
        for summed in map(list, itertools.combinations(merge.members, size)):
            own = [whole.subtracted[merge.members.index(name)] for name in summed]  # masks of their own
            shown = merge.mean(summed, Masks(subtracted=tuple(own))).double()
            plain = torch.stack([given[merge.members.index(name)] for name in summed]).double().mean(dim=0)
            assert abs(float(torch.corrcoef(torch.stack([shown, plain]))[0, 1])) < 0.02
            assert float(shown.abs().median()) > LARGEST


def test_models_that_have_no_sum_are_not_written(tmp_path: Path) -> None:
    for value in (LARGEST, -LARGEST, float("nan"), float("inf")):
        assert write_masked(tmp_path / "x", torch.tensor([0.0, value]), Masks()) is None
    assert write_masked(tmp_path / "x", torch.tensor([0.99 * LARGEST]), Masks()) is not None
    mean = torch.empty(1)
    mean_without(256 * [tmp_path / "x"], Masks(), mean)
    assert float(mean) == pytest.approx(0.99 * LARGEST)


def test_a_short_file_is_no_model(tmp_path: Path) -> None:
    (tmp_path / "x").write_bytes(bytes(15))
    with pytest.raises(TrainerError, match="too short"):
        mean_without([tmp_path / "x"], Masks(), torch.empty(2))
