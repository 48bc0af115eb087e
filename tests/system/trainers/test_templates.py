"""The files that teams begin with are tasks that work, on small models in the place of the pretrained ones."""

import re
from pathlib import Path

import pytest
from PIL import Image
from tokenizers import Tokenizer, models, pre_tokenizers

from peer.cli.main import EXIT_CONFIG
from tests.cli.clinic import LISTEN
from tests.cli.conftest import Says

WORDS = ("[PAD]", "[UNK]", "card", "lost", "door", "locked")


def data(kind: str) -> Path:
    """Write data as the template takes it."""
    path = Path("data")
    if kind == "images":
        for place in range(8):
            folder = path / ("cat", "dog")[place % 2]
            folder.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (20 + place, 30), (place * 30, 0, 0)).save(folder / f"{place}.png")
        return path
    texts = {
        "table": "age,pressure,diagnosis\n" + "50,120,ill\n40,80,healthy\n" * 20,
        "text": "text,label\n" + "card lost,billing\ndoor locked,login\n" * 10,
        "language": "the card is lost and the door locked " * 100,
    }
    path.write_text(texts[kind])
    return path


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("kind", ["table", "images", "text", "language"])
def test_a_template_is_a_task_that_works(clinic: Says, kind: str) -> None:
    assert f"--task {kind}.py --data YOUR_DATA" in clinic("swarm", "new", "--template", kind)
    if kind in ("text", "language"):
        from transformers import DistilBertConfig, DistilBertModel, GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

        words = Tokenizer(models.WordLevel({word: place for place, word in enumerate(WORDS)}, unk_token="[UNK]"))
        words.pre_tokenizer = pre_tokenizers.Whitespace()
        PreTrainedTokenizerFast(tokenizer_object=words, pad_token="[PAD]", unk_token="[UNK]").save_pretrained("small")
        model = DistilBertModel(DistilBertConfig(vocab_size=len(WORDS), dim=8, n_layers=1, n_heads=2, hidden_dim=8))
        if kind == "language":
            model = GPT2LMHeadModel(GPT2Config(n_embd=8, n_layer=1, n_head=2, vocab_size=len(WORDS)))
        model.save_pretrained("small")
        code = Path(f"{kind}.py").read_text()
        Path(f"{kind}.py").write_text(re.sub('"distilbert/.*"', '"small"', code))
    said = clinic("swarm", "new", "ward", "--task", f"{kind}.py", "--data", str(data(kind)), "--yes", *LISTEN)
    assert ("; all trained" in said) == (kind in ("table", "images"))
    assert "exists already" in clinic("swarm", "new", "--template", kind, code=EXIT_CONFIG)
