# /// script
# dependencies = ["peft", "torch", "transformers"]
# ///
"""Fine-tune a language model on a text file. Only small adapters are trained and sent."""

from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "distilbert/distilgpt2"
LENGTH = 128  # tokens of a sample


def model(rank=8):
    """Return the pretrained model with adapters; `--param rank=16` makes them larger."""
    adapters = LoraConfig(r=rank, task_type="CAUSAL_LM", fan_in_fan_out=True)  # the last one is for GPT-2 alone
    return get_peft_model(AutoModelForCausalLM.from_pretrained(MODEL, use_safetensors=True), adapters)


def data(path):
    """Return pieces of the text, as tokens."""
    text = Path(path).read_text(encoding="utf-8")
    tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text)["input_ids"])
    pieces = [{"input_ids": piece, "labels": piece} for piece in tokens.split(LENGTH) if len(piece) == LENGTH]
    return torch.utils.data.DataLoader(pieces, batch_size=8)  # of a local step; more needs more memory
