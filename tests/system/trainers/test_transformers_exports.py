"""The export of a script's transformers model loads by `from_pretrained` with the script's outputs, or not at all."""

import json

import msgspec
import pytest
import safetensors.torch
import torch
import transformers
from torch import nn

from peer.errors import TrainerError
from peer.export.card import Provenance, write_card
from peer.export.script_folder import prepare_script
from peer.script.files import read_layout
from peer.store.pooled import PoolRecord
from tests.train.script.test_exports import stored_model
from tests.wording import mentions

SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
TOKENS = {"input_ids": torch.arange(6)[None]}
IMAGE = {"pixel_values": torch.linspace(0, 1, 3 * 8 * 8).reshape(1, 3, 8, 8)}


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


def bert(vocab_size=32):
    config = transformers.BertConfig(vocab_size=vocab_size, id2label={0: "low", 1: "mid", 2: "high"}, **SIZES)
    return transformers.BertForSequenceClassification(config)


def tied():
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, tie_word_embeddings=True, **SIZES))
    model.generation_config.max_new_tokens = 7
    return model


def untied():
    model = tied()
    model.lm_head.weight = nn.Parameter(torch.randn(32, 16))
    return model


def experts():
    """`save_pretrained` splits and renames its tensors."""
    config = transformers.MixtralConfig(vocab_size=32, num_local_experts=2, num_key_value_heads=2, **SIZES)
    return transformers.MixtralForCausalLM(config)


def resnet():
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1])
    return transformers.ResNetForImageClassification(config)


def half():
    return transformers.AutoModelForCausalLM.from_config(tied().config, dtype=torch.bfloat16)


def with_frozen_base(folder):
    """Return a model with new classes, whose frozen weights are too many to be exchanged."""
    bert(vocab_size=70_000).save_pretrained(folder / "base")
    kind = transformers.BertForSequenceClassification
    model = kind.from_pretrained(folder / "base", num_labels=5, ignore_mismatched_sizes=True)
    model.bert.requires_grad_(False)
    return model


def exported(folder, model, form):
    stored = stored_model(folder, model)
    ready = prepare_script(stored, form)
    out = folder / (form or "plain")
    out.mkdir()
    provenance = Provenance(swarm="lab", swarm_id="00", round=1, form=ready.form)
    write_card(out, provenance, ready.write_folder(out, PoolRecord()))
    return out


@torch.no_grad()
def assert_loads(folder, model):
    inputs = IMAGE if model.main_input_name == "pixel_values" else TOKENS
    loaded, found = type(model).from_pretrained(folder, output_loading_info=True)
    missing = [name for name in found["missing_keys"] if not name.endswith("num_batches_tracked")]
    assert not missing, "a new bias or statistic would equal the untrained one"
    torch.testing.assert_close(loaded(**inputs).logits, model.eval()(**inputs).logits, rtol=1e-5, atol=1e-7)
    assert loaded.config.id2label == model.config.id2label


def weights_in(folder):
    return safetensors.torch.load_file(folder / "model.safetensors")


@pytest.mark.parametrize("build", [bert, tied, untied, experts, resnet, half])
def test_both_folders_load_and_one_is_that_of_save_pretrained(tmp_path, build):
    model = build()
    plain, saved = exported(tmp_path, model, None), exported(tmp_path, model, "huggingface")
    assert_loads(plain, model)
    assert_loads(saved, model)
    assert weights_in(plain).keys() <= model.state_dict().keys()
    model.save_pretrained(tmp_path / "own")
    torch.testing.assert_close(weights_in(saved), weights_in(tmp_path / "own"), rtol=0, atol=0)
    for file in (tmp_path / "own").glob("*.json"):
        assert json.loads((plain / file.name).read_text()) == json.loads(file.read_text())
        assert json.loads((saved / file.name).read_text()) == json.loads(file.read_text())
    readme = (plain / "README.md").read_text()
    assert f'{type(model).__name__}.from_pretrained(".")' in readme
    assert not any(word in readme.lower() for word in ("flower", "frozen", "peft"))


def test_frozen_weights_are_read_from_the_pretrained_model_whose_path_stays_at_the_site(tmp_path):
    model = with_frozen_base(tmp_path)
    plain, saved = exported(tmp_path, model, None), exported(tmp_path, model, "huggingface")
    assert not (plain / "config.json").exists()
    assert mentions((plain / "README.md").read_text(), "not exchanged … --as huggingface … lacks the frozen")
    assert_loads(saved, model)
    layout = read_layout(tmp_path / "snapshots")
    assert bytes(tmp_path) in msgspec.msgpack.encode(layout)
    for_members = msgspec.msgpack.encode(layout.public)
    for content in (for_members, *(file.read_bytes() for file in (*plain.iterdir(), *saved.iterdir()))):
        assert bytes(tmp_path) not in content


def test_the_configuration_lacks_the_paths_of_a_models_parts(tmp_path):
    for name, is_decoder in (("encoder", False), ("decoder", True)):
        config = transformers.BertConfig(vocab_size=32, is_decoder=is_decoder, add_cross_attention=is_decoder, **SIZES)
        transformers.BertModel(config).save_pretrained(tmp_path / name)
    paths = str(tmp_path / "encoder"), str(tmp_path / "decoder")
    model = transformers.EncoderDecoderModel.from_encoder_decoder_pretrained(*paths)
    assert str(tmp_path) in model.config.to_json_string()
    assert str(tmp_path) not in (exported(tmp_path, model, None) / "config.json").read_text()


def test_other_frozen_weights_than_the_scripts_are_rejected(tmp_path):
    model = with_frozen_base(tmp_path)
    model.bert.pooler.dense.bias.add_(1)
    with pytest.raises(TrainerError, match=r"bert.pooler.dense.bias differ.*--as safetensors"):
        exported(tmp_path, model, "huggingface")


def test_a_model_with_a_replaced_layer_gets_no_configuration(tmp_path):
    model = bert()
    model.classifier = nn.Sequential(nn.Linear(16, 3))
    assert not (exported(tmp_path, model, None) / "config.json").exists()
    with pytest.raises(TrainerError, match="differs from its configuration in classifier"):
        exported(tmp_path, model, "huggingface")


def test_a_model_inside_another_module_gets_its_own_folder(tmp_path):
    model = nn.DataParallel(nn.ModuleDict({"text": bert(), "head": nn.Linear(3, 2)}))
    assert not (exported(tmp_path, model, None) / "config.json").exists()
    saved = exported(tmp_path, model, "huggingface")
    assert_loads(saved, model.module["text"])
    assert mentions((saved / "README.md").read_text(), "only the BertForSequenceClassification … head.weight")


class WithScale(transformers.BertForSequenceClassification):
    def __init__(self, config):
        super().__init__(config)
        self.scale = nn.Linear(1, 1)


@pytest.mark.parametrize("form", [None, "huggingface"])
def test_a_class_of_the_script_loads_its_export(tmp_path, form):
    model = WithScale(bert().config)
    folder = exported(tmp_path, model, form)
    assert_loads(folder, model)
    assert torch.equal(WithScale.from_pretrained(folder).scale.weight, model.scale.weight)
