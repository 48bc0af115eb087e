"""The tensors of a script that no optimizer trains."""

from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from torch import nn

from peer.config.disclosure import Disclosure
from peer.core.versions.buffers import BufferChecksums
from peer.core.versions.posts import MemberPosts
from peer.inference.script_model import ScriptWeights
from peer.script.files import FIRST_MODEL, ScriptFiles
from peer.script.local_buffers import ConstantBuffers
from peer.script.script import Script
from peer.status.notices import Notices
from peer.train.client.notices import SHARED_BUFFERS, SHARED_LOSS
from peer.train.client.script_executor import ScriptExecutor
from peer.train.client.version_requests import TakeHalfStart, TakeStart, WriteHalfStart, WriteModel
from peer.train.models.layout import space_of
from peer.train.models.losses import loss_buffers
from peer.train.tensors import take_flat_values
from peer.versions.run.buffers import compare_buffers
from tests.train.script.sites import Site, lower_thresholds, new_swarm, play


class Classifier(nn.Module):
    def __init__(self, number):
        super().__init__()
        torch.manual_seed(number)
        self.layer = nn.Linear(64, 40)
        self.objective = nn.CrossEntropyLoss(torch.full((40,), float(number)))
        self.register_buffer("mean", torch.arange(64.0) + number)
        self.register_buffer("records", torch.rand(5), persistent=False)


def site(folder, swarm, number):
    return Site(folder, swarm, Script(Classifier(number), 8), [1.0] * 3)


@pytest.mark.parametrize("is_large", [False, True])
def test_sites_start_together_and_keep_their_class_weights(tmp_path, monkeypatch, is_large):
    lower_thresholds(monkeypatch, changes_from=1000 if is_large else 10**6)
    founder, member = (site(tmp_path / str(number), new_swarm(), number) for number in (1, 2))
    write, take = (WriteHalfStart, TakeHalfStart) if is_large else (WriteModel, TakeStart)
    member.trainer.do(take(founder.trainer.do(write()).path))
    member.trainer.show()
    torch.testing.assert_close(member.model.layer.weight, founder.model.layer.weight, atol=1e-4, rtol=0)
    assert torch.equal(member.model.mean, founder.model.mean)
    assert dict(member.notices)[SHARED_BUFFERS].endswith("has replaced them: mean.")
    play([founder, member], new_swarm())
    assert member.model.objective.weight.tolist() == [2.0] * 40
    assert torch.equal(member.model.records, Classifier(2).records)
    assert SHARED_LOSS not in dict(member.notices)


def test_an_older_swarm_keeps_its_layout_and_names_the_shared_buffers(tmp_path):
    swarm = new_swarm(edition=0)
    founder, member = (site(tmp_path / str(number), swarm, number) for number in (1, 2))
    member.trainer.do(TakeStart(founder.trainer.do(WriteModel()).path))
    notices = dict(member.notices)
    assert "start_kept" not in notices
    assert notices[SHARED_BUFFERS].endswith("replaced them: mean, objective.weight.")
    assert "objective.weight" in notices[SHARED_LOSS]


def test_a_new_swarm_continues_from_an_older_export_without_its_class_weights():
    model, older = Classifier(1), Classifier(2)
    space = space_of(model, new_swarm().method)
    x = space.flatten(model)
    take_flat_values(x, space, safetensors.torch.save(older.state_dict()), "start", loss_buffers(model))
    assert torch.equal(x, space.flatten(older))
    assert model.objective.weight[0] == 1


@pytest.mark.parametrize(("change", "expected"), [(0.0, 2.0), (0.5, 1.5)])
def test_a_restart_restores_a_buffer_of_a_loss_only_if_training_changes_it(tmp_path, change, expected):
    first = site(tmp_path, new_swarm(), 1)
    first.model.objective.weight += change
    play([first], new_swarm())
    first.trainer.close()
    again = site(tmp_path, new_swarm(), 2)
    assert again.opened.resumed
    assert again.model.objective.weight[0] == expected


@pytest.mark.parametrize(
    ("kind", "attribute", "is_trained", "is_loss"),
    [
        ("FocalLoss", "part", False, True),
        ("Focal", "train_loss_fn", False, True),
        ("ArcFace", "criterion", True, True),
        ("NetWithLoss", "part", True, False),
        ("LossyCodec", "gloss", False, False),
    ],
)
def test_own_classes_count_as_a_loss(kind, attribute, is_trained, is_loss):
    layer = type(kind, (nn.Linear,), {})(2, 2).requires_grad_(is_trained)
    layer.register_buffer("alpha", torch.ones(2))
    assert bool(loss_buffers(nn.ModuleDict({attribute: layer}))) == is_loss


def constants(values, change=0):
    model = Classifier(1)
    model.objective.weight += values.to_dense().abs().sum().clamp_max(1e6)
    model.register_buffer("table", values.clone(), persistent=False)
    watch = ConstantBuffers(nn.DataParallel(model), space_of(model, new_swarm().method))
    if change:
        model.table += change
    return watch.look()


SINES, MASK = torch.arange(10_000.0).sin(), torch.full((4, 4), -torch.inf).triu()


@pytest.mark.parametrize(
    ("here", "there", "differs"),
    [
        (SINES, SINES.nextafter(torch.ones(1)), False),
        (SINES, SINES[:50], False),
        (MASK, MASK, False),
        (SINES, SINES.flip(0), True),
        (torch.tensor([2e5, 0.3]), torch.tensor([2e5, 0.4]), True),
        (torch.tensor([0, 1, 2]), torch.tensor([0, 2, 1]), True),
        (torch.eye(3).to_sparse(), torch.eye(3).flip(0).to_sparse(), True),
        (torch.tensor([1j]), torch.tensor([2j]), True),
    ],
)
def test_constant_buffers_with_other_values_are_found(here, there, differs):
    assert BufferChecksums.of(constants(there)).differing(constants(here)) == ["table"] * differs


def test_a_buffer_that_the_steps_change_is_not_compared():
    assert [one.name for one in constants(SINES, change=1)] == ["records"]


@pytest.mark.parametrize("has_noise", [False, True])
async def test_a_notice_names_them_unless_the_swarm_hides_all_figures(tmp_path, has_noise):
    script = ScriptExecutor(site(tmp_path, new_swarm(), 1).trainer.learner.config, ["python"])
    script.constant_buffers = constants(SINES)
    own, other = (MemberPosts(buffers=BufferChecksums.of(constants(one))) for one in (SINES, -SINES))
    survey, notices = SimpleNamespace(posts={"a": own, "b": other}, gone=set()), Notices()
    board = SimpleNamespace(policy=Disclosure(has_noise), own=own, survey=lambda: survey)
    await compare_buffers(board, notices, SimpleNamespace(supervisor=SimpleNamespace(executor=script)))
    assert [one.says.split(": ")[-1] for one in notices.all()] == ([] if has_noise else ["table."])


def test_the_export_names_the_buffers_that_it_lacks(tmp_path):
    files = ScriptFiles(tmp_path, b"hash")
    layout = site(tmp_path, new_swarm(), 1).trainer.layout
    files.open(has_checkpoint=False)
    files.write_layout(layout)
    assert ScriptWeights(tmp_path).buffer_note.endswith("makes itself: records.")


def test_the_first_model_is_no_file_of_another_script(tmp_path):
    files = ScriptFiles(tmp_path, b"hash")
    files.open(has_checkpoint=False)
    (files.folder / FIRST_MODEL).touch()
    assert not files.open(has_checkpoint=True)
    files.encores.touch()
    assert ScriptFiles(tmp_path, b"other").open(has_checkpoint=True)
