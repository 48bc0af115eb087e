"""A model that changes its tensors trains, or its error names the remedy."""

import math
from functools import partial

import pytest
import safetensors.torch
import torch
from torch import nn
from torch.ao import quantization
from torch.nn.utils import parametrizations, prune

from peer.errors import ConfigError, TrainerError
from peer.export.script_folder import prepare_script
from peer.script import joining
from peer.script.local_buffers import ConstantBuffers
from peer.script.resuming import SavedLoop
from peer.script.script import Script
from peer.script.state import LoopState
from peer.script.watches import LoopWatch
from peer.train.client.notices import LATE_PRUNING, LATE_QUANTIZERS, UNLIKE_MASKS
from peer.train.client.version_requests import TakeStart, WriteModel
from peer.train.models.changes import check_sizes_known
from peer.train.models.layout import space_of
from tests.train.script.sites import Site, lower_thresholds, new_swarm, play
from tests.train.script.test_exports import in_each_form, stored_model
from tests.wording import mentions

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")  # of torch.ao
INPUTS = torch.linspace(0, 1, 32).view(8, 4, 1, 1)


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(quantization.QuantStub(), nn.Conv2d(4, 6, 1), nn.BatchNorm2d(6), quantization.DeQuantStub())


def prepared(model, backend="x86"):
    """The observers of x86 have a range for each channel, and those of qnnpack only one."""
    model.qconfig = quantization.get_default_qat_qconfig(backend)
    return quantization.prepare_qat(model, inplace=True)


def fused(model):
    return quantization.fuse_modules_qat(model, [["1", "2"]], inplace=True)


def with_masks(model):
    prune.identity(model[1], "weight")
    return model


def site(folder, model, *steps, samples=8, evaluate=None):
    """Each step is a function, and a round."""

    def loop():
        for step in steps:
            step()
            yield 1.0

    return Site(folder, new_swarm(), Script(model, samples, evaluate, batch_size=samples), loop())


@pytest.mark.parametrize("build", [lambda: nn.LazyConv2d(2, 1), lambda: prepared(network())], ids=["lazy", "channels"])
def test_join_asks_for_a_forward_pass_if_sizes_are_unknown(monkeypatch, build):
    monkeypatch.setattr(joining, "take_socket_path", lambda: "socket")
    model = build()
    with pytest.raises(TrainerError, match="one forward pass before"):
        joining.join_swarm(model, 8, None)
    model(INPUTS)
    check_sizes_known(model)


def test_observers_that_need_no_size_can_join():
    check_sizes_known(prepared(network(), "qnnpack"))
    check_sizes_known(prepared(network()).apply(quantization.disable_observer))


@pytest.mark.parametrize(
    ("build", "change", "words"),
    [
        (network, lambda model: prune.l1_unstructured(model[1], "weight", 0.5), "1.weight_orig … prune.identity"),
        (lambda: with_masks(network()), lambda model: prune.remove(model[1], "weight"), "prune.remove only after"),
        (network, lambda model: parametrizations.weight_norm(model[1]), "original0 … first … weight_norm"),
        (network, lambda model: prepared(fused(model)), "lost … 2.weight … first … prepare_qat"),
        (network, lambda model: model[2].running_mean.resize_(7), "running_mean from [6] to [7] … persistent=False"),
    ],
    ids=["prune", "remove", "weight_norm", "fuse", "resize"],
)
def test_a_change_in_the_loop_names_its_remedy(tmp_path, build, change, words):
    model = build()
    with pytest.raises(ConfigError) as error:
        play([site(tmp_path, model, partial(change, model))], new_swarm())
    assert mentions(str(error.value), words)


def test_a_model_that_is_pruned_after_its_last_round_gets_a_notice_and_scores_no_version(tmp_path):
    model = network()
    one = site(tmp_path, model, evaluate=lambda _: 1.0)
    prune.l1_unstructured(model[1], "weight", 0.5)
    one.trainer.show()
    assert "1.weight" in dict(one.notices)[LATE_PRUNING]
    one.trainer.note_exit(can_evaluate=True)
    one.trainer.learner.oracle.accuracy(one.trainer.learner.x)
    assert "evaluate_failed" in dict(one.notices)


@pytest.mark.parametrize(
    ("samples", "masks", "expected"),
    [
        ((8, 8), ([1, 1, 1, 0], [1, 1, 0, 1]), [1, 1, 0, 0]),
        ((8, 8), ([1, 1, 0, 0], [1, 1, 1, 1]), [1, 1, 0, 0]),
        ((7, 6, 8), ([1, 1, 0, 0], [1, 0, 1, 0], [1, 1, 0, 0]), [1, 1, 0, 0]),
    ],
    ids=["a tie", "one prunes later", "a majority"],
)
def test_sites_with_unlike_masks_continue_with_one_binary_mask(tmp_path, samples, masks, expected):
    sites = []
    for number, mask in enumerate(masks):
        model = with_masks(network())
        step = partial(prune.custom_from_mask, model[1], "weight", torch.tensor(mask).view(4, 1, 1).expand(6, 4, 1, 1))
        sites.append(site(tmp_path / str(number), model, step, samples=samples[number]))
    play(sites, new_swarm(), rounds=1)
    sites[0].trainer.close()
    sites[0] = site(tmp_path / "0", with_masks(network()), samples=samples[0])
    sites[0].trainer.show()
    for one in sites:
        assert one.model[1].weight_mask.flatten().tolist() == expected * 6
        assert "1.weight_mask (50% pruned)" in dict(one.notices)[UNLIKE_MASKS]


def test_the_export_has_a_binary_mask_after_a_last_mix_of_unlike_ones(tmp_path):
    stored = stored_model(tmp_path, with_masks(network()))
    stored.space.views(torch.from_numpy(stored.x)[None])["1.weight_mask"][0, :3] = 0.5
    exported = prepare_script(stored, None).tensors
    assert exported["1.weight_mask"].data.cast("f").tolist() == [0] * 12 + [1] * 12


def test_a_mask_with_fractions_keeps_them(tmp_path):
    model = network()
    prune.custom_from_mask(model[1], "weight", torch.full((6, 4, 1, 1), 0.25))
    play([site(tmp_path, model, lambda: None)], new_swarm())
    assert model[1].weight_mask.unique().tolist() == [0.25]


def test_a_mask_that_the_loop_softens_keeps_its_fractions_also_after_a_restart(tmp_path):
    model = with_masks(network())
    one = site(tmp_path, model, lambda: model[1].weight_mask.fill_(0.25))
    saved = SavedLoop(one.trainer, one.process, one.opened)
    play([one], new_swarm(), rounds=1)
    assert model[1].weight_mask.unique().tolist() == [0.25]
    assert UNLIKE_MASKS not in dict(one.notices)
    saved.copy(saved.end, with_state=True)()
    one.trainer.close()
    again = site(tmp_path, with_masks(network()))
    again.trainer.show()
    assert again.model[1].weight_mask.unique().tolist() == [0.25]


def test_a_piece_keeps_the_pruning_of_the_steps_during_its_exchange(tmp_path, monkeypatch):
    lower_thresholds(monkeypatch, changes_from=1000)
    model, swarm = nn.Sequential(*(nn.Linear(32, 32) for _ in range(3))), new_swarm(local_steps=8, pieces=True)
    for layer in model:
        prune.identity(layer, "weight")

    def loop():
        for step in range(32):
            for layer in model:
                layer.weight_mask[step] = 0
            one.trainer._background.wait()
            yield 1.0

    one = Site(tmp_path, swarm, Script(model, 8), loop())
    play([one], swarm, rounds=2 * one.trainer.learner.turns.count + 1)
    assert one.trainer.learner.turns.has_pieces
    assert not any(layer.weight_mask[:8].any() for layer in model)


def test_observers_without_a_batch_prevent_neither_the_common_start_nor_mixes(tmp_path):
    models = [prepared(nn.ModuleList([network(seed), quantization.QuantStub()]), "qnnpack") for seed in range(2)]
    sites = [site(tmp_path / str(n), model, partial(model[0], INPUTS * (n + 1))) for n, model in enumerate(models)]
    sites[1].trainer.do(TakeStart(sites[0].trainer.do(WriteModel()).path))
    play(sites, new_swarm(), rounds=1)
    torch.testing.assert_close(models[0][0][1].weight, models[1][0][1].weight)
    used, unused = (one.activation_post_process.activation_post_process for one in (models[0][0][0], models[0][1]))
    assert float(used.max_val) == pytest.approx(1.5)
    assert (float(unused.min_val), float(unused.max_val)) == (math.inf, -math.inf)


def test_zero_points_follow_the_mixed_ranges_when_observers_are_off(tmp_path):
    sites = []
    for number in range(2):
        model = prepared(network())
        model(INPUTS - number)
        model.apply(quantization.disable_observer)
        sites.append(site(tmp_path / str(number), model, lambda: None))
    play(sites, new_swarm(), rounds=1)
    torch.testing.assert_close(sites[0].model.state_dict(), sites[1].model.state_dict())


@in_each_form
def test_the_export_of_a_quantization_aware_model_loads_strictly_and_converts(tmp_path, form, load):
    trained, fresh = prepared(fused(network())), prepared(fused(network(1)))
    trained(INPUTS)
    trained.apply(quantization.disable_observer).eval()
    ready = prepare_script(stored_model(tmp_path, trained), form)
    ready.write_file(tmp_path / "model")
    fresh.load_state_dict(load(tmp_path / "model"))
    torch.testing.assert_close(fresh.state_dict(), trained.state_dict())
    assert torch.equal(quantization.convert(fresh.eval())(INPUTS), quantization.convert(trained)(INPUTS))
    assert not ready.notice


def test_quantizers_after_join_get_a_notice_and_allow_a_restart(tmp_path):
    model, notices = network(), {}
    watch = LoopWatch(model, LoopState(), notices.__setitem__)
    first = site(tmp_path, model, lambda: prepared(model)(INPUTS))
    play([first], new_swarm(), rounds=1)
    first.trainer.close()
    watch.note_step()
    watch.note_trained()
    assert "the export lacks" in notices[LATE_QUANTIZERS]
    assert not safetensors.torch.load(first.trainer.layout.losses), "the export still fits the plain model"
    assert site(tmp_path, network()).opened.resumed


def test_a_checkpoint_follows_last_lines_that_convert_the_model(tmp_path):
    model = prepared(fused(network()), "qnnpack")
    first = site(tmp_path, model, partial(model, INPUTS))
    play([first], new_swarm(), rounds=1)
    quantization.convert(model.eval(), inplace=True)
    first.trainer.close()
    assert site(tmp_path, prepared(fused(network()), "qnnpack")).opened.round == 1


def test_a_local_buffer_can_still_be_resized(tmp_path):
    model = network()
    model.register_buffer("seen", torch.zeros(1, dtype=torch.int64))
    ConstantBuffers(model, space_of(model, new_swarm().method))
    one = site(tmp_path, model, lambda: None)
    play([one], new_swarm(), rounds=1)
    one.trainer.close()
    assert len(model.seen.resize_(100)) == 100
