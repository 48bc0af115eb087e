"""Tiny pretrained models, drawn at random, in folders as the transformers library reads them; and data for them.

The libraries are imported where they are used: all processes of the suite import this file, and few use it.
"""

import random
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

KINDS = {
    "food": ("bread cheese soup rice coffee apples", ("the {} was cold", "we ordered {} again", "this {} needs salt")),
    "sport": (
        "keeper striker referee coach captain winger",
        ("the {} was hurt", "our {} trains today", "they cheer the {}"),
    ),
    "weather": ("rain fog snow wind hail frost", ("more {} comes tonight", "{} in the north", "the {} ends by noon")),
    "money": ("loan invoice tax pension rent salary", ("the {} is due", "her {} went up", "they asked about my {}")),
}
"""Words and sentences of each kind."""


def write_sentences(
    path: Path, kinds: Iterable[str], count: int = 96, seed: int = 1, words: slice = slice(None)
) -> Path:
    """Write a table of sentences with their kinds; `words`: which ones of each kind occur."""
    rng = random.Random(seed)
    rows = []
    for kind in [rng.choice(list(kinds)) for _ in range(count)]:
        nouns, forms = KINDS[kind]
        rows.append(f"{rng.choice(forms).format(rng.choice(nouns.split()[words]))},{kind}")
    path.write_text("\n".join(["text,label", *rows, ""]))
    return path


def _tokenizer(folder: Path) -> int:
    """Write a tokenizer that knows all words of the sentences; return how many tokens it has."""
    from transformers import PreTrainedTokenizerFast

    texts = [f"{words} {' '.join(forms)}" for words, forms in KINDS.values()]
    words = ["[PAD]", "[UNK]", "[END]", *sorted({word for text in texts for word in text.split()} - {"{}"})]
    whole = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="[UNK]"))
    whole.pre_tokenizer = pre_tokenizers.Whitespace()
    special = {"pad_token": "[PAD]", "unk_token": "[UNK]", "eos_token": "[END]", "bos_token": "[END]"}
    PreTrainedTokenizerFast(tokenizer_object=whole, **special).save_pretrained(folder)
    return len(words)


def text_model(folder: Path) -> Path:
    from transformers import DistilBertConfig, DistilBertModel

    torch.manual_seed(0)
    DistilBertModel(
        DistilBertConfig(vocab_size=_tokenizer(folder), dim=32, n_layers=1, n_heads=2, hidden_dim=32, dropout=0.0)
    ).save_pretrained(folder)
    return folder


def language_model(folder: Path) -> Path:
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=_tokenizer(folder), n_embd=32, n_layer=1, n_head=2, n_positions=64, bos_token_id=2, eos_token_id=2
    )
    GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


def image_model(folder: Path) -> Path:
    from transformers import ConvNextImageProcessorPil, ResNetConfig, ResNetModel

    torch.manual_seed(0)
    config = ResNetConfig(embedding_size=32, hidden_sizes=[64, 128], depths=[1, 1], layer_type="basic")
    ResNetModel(config).save_pretrained(folder)
    ConvNextImageProcessorPil(size={"shortest_edge": 32}, crop_pct=1.0).save_pretrained(folder)
    return folder


def write_digits(folder: Path, numbers: Iterable[int], only: Iterable[int] = range(10)) -> Path:
    """Write some of scikit-learn's digits as PNG files, in a folder for each class."""
    from sklearn.datasets import load_digits

    digits = load_digits()
    for number in numbers:
        label = digits.target[number]
        if label in only:
            (folder / str(label)).mkdir(parents=True, exist_ok=True)
            pixels = (digits.images[number] * (255 / 16)).astype(np.uint8)
            Image.fromarray(pixels).save(folder / str(label) / f"{number}.png")
    return folder
