"""Bytes and time that a device needs until a language model has a given perplexity.

    python -m benchmarks.language TEXT ... [--perplexity 8] [--model NAME [--revision COMMIT]] [--only VARIANT ...]

Four simulated devices learn TEXT, each from random blocks of it; where there are several texts, each device learns its
own. A small model learns letters, from nothing, or a model from Hugging Face tokens. They send models to all others or
to one, over lines of 100 Mbit/s with 20 ms and 1 % loss: there, our transfers have 8.1 MB/s (`transfer_emulated`).
Bytes are counted in models of float32, so that they apply to models of any size. A local step counts as a second.
"""

import argparse
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import murmuration
from benchmarks.tasks import letters

DEVICES = 4
TEST_BYTES = 30_000
"""From the ends of the texts. No device trains on them."""

SCENARIO = f"""
name = "language"
peers = {{ count = {DEVICES} }}
topology = {{ family = {{ name = "complete" }} }}
links = {{ latency_s = {{ name = "constant", value = 0.02 }}, up_bytes_s = {{ name = "constant", value = 8.1e6 }} }}
world = {{ step_s = {{ name = "constant", value = 1.0 }} }}
rounds = {{ total = 30, quorum = 1.0, deadline_s = 3600.0 }}
measure = {{ every_rounds = 1, peers = 2, merged = false }}
"""
Settings = dict[str, Any]
FROM_NOTHING: Settings = {
    "task": {"name": "file", "file": letters.__file__},
    "method.step": {"name": "adam", "lr": 0.003},
    "method.batch_size": 16,
    "method.local_steps": 20,
}
EIGHT_BITS: Settings = {"method.codec": {"name": "block-quant"}}
HALF: Settings = {"method.codec": {"name": "half"}}
ONE_NEIGHBOUR: Settings = {"topology.sampler": {"name": "graph-matching"}}
MORE_STEPS = "8 bits, five times the steps a round"
VARIANTS: dict[str, Settings] = {
    "float32": {},
    "half precision": HALF,
    "half precision, local steps while models travel": HALF | {"protocol": {"name": "rounds", "overlap": 0.5}},
    "half precision, one neighbour a round": HALF | ONE_NEIGHBOUR,
    "8 bits": EIGHT_BITS,
    "8 bits, one neighbour a round": EIGHT_BITS | ONE_NEIGHBOUR,
    MORE_STEPS: EIGHT_BITS,
    "a fourth of the model a round": {
        "method.algorithm": {"name": "streaming-diloco", "momentum": 0.5},
        "method.codec": {"name": "fragments", "count": 4},
        "method.mixer": {"name": "coverage-mean"},
        "method.weights": {"name": "uniform"},
    },
}
ADAPTERS: dict[str, Settings] = {
    "LoRA adapters": {},
    "a byte for each gradient of LoRA adapters": {
        "method.algorithm": {"name": "one-byte-zo", "lr": 1e-4, "directions": 4, "remembered": 16, "model_every": 1000},
        "method.step": {"name": "zeroth-order", "directions": 4, "epsilon": 0.01},
        "method.local_steps": 1,
        "rounds.total": 100,
        "measure.every_rounds": 25,
    },
}
"""For pretrained models only."""


def pretrained(model: str, revision: str, *, adapters: bool) -> Settings:
    """Return what is learned if it is this model, whole or by adapters."""
    part = "lora" if adapters else "all"
    return {
        "task": {"name": "language", "model": model, "revision": revision, "train": part, "block": 64},
        "method.step": {"name": "adam", "lr": 0.002 if adapters else 5e-5},
        "method.selector": {"name": "trained"},
        "method.batch_size": 4,
        "method.local_steps": 5,
    }


def settings_of(name: str, model: str, revision: str) -> Settings:
    """Return the settings of a variant."""
    learned = pretrained(model, revision, adapters=name in ADAPTERS) if model else FROM_NOTHING
    if name == MORE_STEPS:
        learned = learned | {"method.local_steps": 5 * learned["method.local_steps"], "rounds.total": 8}
    return learned | (VARIANTS | ADAPTERS)[name]


def num_parameters(model: str, revision: str) -> int:
    """Return how many the whole model has."""
    if not model:
        return sum(parameter.numel() for parameter in letters.model().parameters())
    from transformers import AutoModelForCausalLM

    return int(AutoModelForCausalLM.from_pretrained(model, revision=revision).num_parameters())


def newest(model: str) -> str:
    """Return the revision that the hub gives now, so that all variants begin with the same weights."""
    from huggingface_hub import hf_hub_download

    return Path(hf_hub_download(model, "config.json")).parent.name


def split(texts: Sequence[Path], folder: Path) -> Settings:
    """Write the training and test texts into `folder`. Return the settings that name them."""
    test_bytes = TEST_BYTES // len(texts)
    contents = [text.read_bytes() for text in texts]
    for number, content in enumerate(contents):
        (folder / f"train-{number}.txt").write_bytes(content[:-test_bytes])
    (folder / "test.txt").write_bytes(b"".join(content[-test_bytes:] for content in contents))
    how = "groups" if len(texts) > 1 else "iid"
    return {"data.path": f"{folder}/train-*.txt", "data.test": f"{folder}/test.txt", "data.how": how}


def told(rows: Any, perplexity: float, model_bytes: int) -> str:
    """Return what it took, by the rows of a run in the order of time."""
    reached = rows[rows.accuracy_mean >= 1 / perplexity]
    row = rows.iloc[-1] if reached.empty else reached.iloc[0]
    sent = row.bytes_sent / DEVICES / model_bytes
    found = f"{sent:.3g} models sent after {row.round_median:.0f} rounds, {row.at_s:.0f} s"
    return f"{found}: perplexity {1 / row.accuracy_mean:.2f} only" if reached.empty else found


def main() -> None:
    """Measure all variants, and print a line for each."""
    names = [*VARIANTS, *ADAPTERS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("texts", type=Path, nargs="+", metavar="TEXT")
    parser.add_argument("--perplexity", type=float, default=8.0)
    parser.add_argument("--model", default="", help="pretrained, by its name on Hugging Face")
    parser.add_argument("--revision", default="", help="commit of that model; default: the newest")
    parser.add_argument("--only", nargs="*", choices=names, default=names)
    given = parser.parse_args()
    revision = given.revision or (newest(given.model) if given.model else "")
    model_bytes = 4 * num_parameters(given.model, revision)
    with tempfile.TemporaryDirectory() as folder:
        scenario = Path(folder) / "language.toml"
        scenario.write_text(SCENARIO)
        data = split(given.texts, Path(folder))
        for name in given.only:
            if name in ADAPTERS and not given.model:
                continue
            settings = {"stop.accuracy": 1 / given.perplexity, **data, **settings_of(name, given.model, revision)}
            runs = murmuration.simulate(scenario, settings, out=Path(folder) / "runs", workers=1, progress=False)
            print(f"{name}: {told(runs.totals().sort_values('at_s'), given.perplexity, model_bytes)}")


if __name__ == "__main__":
    main()
