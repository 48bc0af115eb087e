"""The export of a script's adapter loads in peft, and computes what the script's model does."""

import dataclasses
import json
import warnings

import peft
import pytest
import torch
import transformers
from torch import nn

from peer.export.script_folder import prepare_script
from peer.script.adapters import adapter_of
from peer.store.pooled import PoolRecord
from peer.train.models.replica import replica_of
from tests.train.script.test_exports import stored_model
from tests.wording import mentions

TOKENS = torch.arange(6)[None]
NEEDED = {
    "ADALORA": {"total_step": 10},
    "ADAPTION_PROMPT": {"adapter_len": 2, "adapter_layers": 1, "target_modules": "self_attn"},
    "BOFT": {"boft_block_size": 4},
    "C3A": {"block_size": 4},
    "CPT": {"cpt_token_ids": [1, 2, 3, 4]},
    "FOURIERFT": {"n_frequency": 10},
    "IA3": {"feedforward_modules": []},
    "LN_TUNING": {"target_modules": ["norm"]},
    "OFT": {"oft_block_size": 4, "r": 0},
    "P_TUNING": {"encoder_hidden_size": 8},
    "ROAD": {"group_size": 4},
    "SHADOW": {"target_modules": None},
    "TRAINABLE_TOKENS": {"target_modules": ["embed_tokens"], "token_indices": [1]},
    "VBLORA": {"vector_length": 4, "num_vectors": 8},
    "WAVEFT": {"n_frequency": 10},
}
VARIANTS = [
    ("LORA", {"modules_to_save": ["lm_head"], "use_dora": True}),
    ("P_TUNING", {"encoder_reparameterization_type": "LSTM"}),
    ("PREFIX_TUNING", {"prefix_projection": True, "encoder_hidden_size": 8}),
    ("VBLORA", {"save_only_topk_weights": True}),
]
KINDS = [kind.value for kind in peft.PEFT_TYPE_TO_CONFIG_MAPPING if kind != "XLORA"]  # that one mixes other adapters


@pytest.fixture(autouse=True)
def _quiet():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # peft comments on many settings
        yield


def base():
    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))


def config_of(kind, **changes):
    config = peft.PEFT_TYPE_TO_CONFIG_MAPPING[kind]
    usual = {"task_type": "CAUSAL_LM", "target_modules": ["q_proj", "v_proj"], "num_virtual_tokens": 4, "r": 2}
    known = {field.name for field in dataclasses.fields(config)}
    return config(**{name: value for name, value in usual.items() if name in known} | NEEDED.get(kind, {}) | changes)


def exported(folder, model, *, inside=None, form=None):
    """Return the base with the exported adapter. The model is trained after `join` has described it."""
    adapter = adapter_of(replica_of(inside or model, {}))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.3 * torch.randn_like(parameter) * parameter.requires_grad)
    stored = stored_model(folder, inside or model, adapter)
    (folder / "export").mkdir()
    prepare_script(stored, form).write_folder(folder / "export", PoolRecord())
    return peft.PeftModel.from_pretrained(base(), folder / "export")


@torch.no_grad()
def logits(model, **inputs):
    torch.manual_seed(1)
    return model.eval()(input_ids=TOKENS, **inputs).logits[:, -1]


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize(("kind", "changes"), [(kind, {}) for kind in KINDS] + VARIANTS)
def test_each_kind_of_adapter_gets_its_folder(tmp_path, kind, changes):
    model = peft.get_peft_model(base(), config_of(kind, **changes))
    loaded = exported(tmp_path, model)
    inputs = {"task_ids": torch.tensor([0])} if kind in ("POLY", "MULTITASK_PROMPT_TUNING") else {}
    torch.testing.assert_close(logits(loaded, **inputs), logits(model, **inputs))
    assert not torch.allclose(logits(loaded, **inputs), logits(base()))


@pytest.mark.parametrize("by", ["transformers", "peft"])
def test_an_adapter_that_was_added_to_a_model_gets_its_folder(tmp_path, by):
    model = base()
    if by == "transformers":
        model.add_adapter(config_of("LORA"), "mine")
    else:
        peft.inject_adapter_in_model(config_of("LORA"), model)
    torch.testing.assert_close(logits(exported(tmp_path, model)), logits(model))


def test_a_frozen_half_of_an_adapter_is_exported_too(tmp_path):
    model = peft.get_peft_model(base(), config_of("LORA"))
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lora_B" in name)
    loaded = exported(tmp_path, model, inside=nn.ModuleDict({"inner": model}))
    torch.testing.assert_close(logits(loaded), logits(model))


def test_the_folder_for_hugging_face_is_that_of_save_pretrained(tmp_path):
    model = peft.get_peft_model(base(), config_of("LORA", task_type=None, target_modules=["q_proj"]))
    torch.testing.assert_close(logits(exported(tmp_path, model, form="huggingface")), logits(model))
    model.save_pretrained(tmp_path / "own")
    files = {file.name for file in (tmp_path / "export").iterdir()}
    assert files == {"adapter_config.json", "adapter_model.safetensors"}
    ours, own = (json.loads((tmp_path / name / "adapter_config.json").read_text()) for name in ("export", "own"))
    assert ours | {"base_model_name_or_path": ""} == own | {"base_model_name_or_path": ""}


def test_a_notice_names_the_trained_weights_that_peft_does_not_load(tmp_path):
    model = peft.get_peft_model(base(), config_of("LORA", modules_to_save=["norm"]))
    assert not adapter_of(model).lacking
    model.lm_head.requires_grad_(True)
    ready = prepare_script(stored_model(tmp_path, model, adapter_of(model)), "huggingface")
    assert mentions(ready.notice, "peft does not load … lm_head.weight")
