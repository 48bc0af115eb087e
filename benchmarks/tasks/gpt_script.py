"""A GPT that times the stops of its own loop, under Murmuration or torchft's DiLoCo. `benchmarks.round` runs it.

It also runs on Python 3.12, and imports only the library that it uses. It trains on a GPU if there is one.
"""

import argparse
import contextlib
import datetime
import json
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import psutil
import torch
from torch import Tensor, nn
from torch.nn import functional

HEAD = 64  # the width of an attention head
PATIENCE = datetime.timedelta(minutes=10)
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"

Loop = tuple[Iterable[int], Callable[[Tensor], object]]
"""The numbers of the steps, and the function to call with each step's loss."""


class Block(nn.Module):
    """Causal attention and a perceptron, each after a normalisation."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.merge = nn.Linear(width, width)
        self.think = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Tensor:
        query, key, value = self.project(x).unflatten(-1, (3, -1, HEAD)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.merge(attended.transpose(1, 2).flatten(2))
        out: Tensor = x + self.think(x)
        return out


class Gpt(nn.Module):
    """Its output shares the weights of its embedding, as in GPT-2."""

    def __init__(self, width: int, layers: int, vocabulary: int, length: int) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(vocabulary, width), nn.Embedding(length, width)
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)), nn.LayerNorm(width))
        for matrix in (one for one in self.parameters() if one.dim() > 1):
            nn.init.normal_(matrix, std=0.02)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the loss of predicting each next token."""
        with torch.autocast(DEVICE, torch.bfloat16, enabled=DEVICE == "cuda"):
            logits = self.blocks(self.tokens(tokens[:, :-1]) + self.places.weight) @ self.tokens.weight.T
            return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def now() -> float:
    """Return the time after the GPU has done all its work."""
    if DEVICE == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


def batch_of(given: argparse.Namespace, generator: torch.Generator) -> Tensor:
    """Return a batch of Python's source code, which every machine has, with a token for each pair of bytes."""
    starts = torch.randint(len(given.text) - given.length - 1, (given.batch, 1), generator=generator)
    tokens: Tensor = given.text[starts + torch.arange(given.length + 1)]
    return tokens.to(DEVICE)


@contextlib.contextmanager
def in_murmuration(given: argparse.Namespace, model: Gpt, optimizer: torch.optim.Optimizer) -> Iterator[Loop]:
    """Join with `evaluate` and a kept optimizer, as the manual advises."""
    import murmuration

    held_out = batch_of(given, torch.Generator().manual_seed(1000))

    def val_loss(model: nn.Module) -> float:
        return float(model(held_out))

    with murmuration.join(model, 100_000, val_loss, keep=[optimizer], batch_size=given.batch) as swarm:
        yield swarm.range(given.rounds * given.steps), swarm.step


@contextlib.contextmanager
def in_torchft(given: argparse.Namespace, model: Gpt, _optimizer: torch.optim.Optimizer) -> Iterator[Loop]:
    """Run DiLoCo over gloo. Its hook is on an idle optimizer, so that the script can time the exchange apart."""
    import torchft
    import torchft.local_sgd

    store = torch.distributed.TCPStore("127.0.0.1", 0, is_master=True)  # type: ignore[attr-defined]  # torch's manual has it
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(PATIENCE),
        model.load_state_dict,
        model.state_dict,
        min_replica_size=2,
        use_async_quorum=False,
        timeout=PATIENCE,
        quorum_timeout=PATIENCE,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=given.lighthouse,
        replica_id=str(given.site),
        hostname="127.0.0.1",
        init_sync=False,
    )
    idle = torch.optim.SGD([torch.zeros(1)])
    outer = torch.optim.SGD(model.parameters(), 0.7, momentum=0.9, nesterov=True)
    with torchft.local_sgd.DiLoCo(manager, [model], idle, outer, given.steps):
        yield range(given.rounds * given.steps), lambda _loss: idle.step()
    manager.shutdown(wait=False)


def main() -> None:
    """Train, and write the times to OUT/SITE.json."""
    parser = argparse.ArgumentParser()
    parser.add_argument("site", type=int)
    parser.add_argument("out", type=Path)
    for name in ("width", "layers", "vocabulary", "length", "batch", "steps", "rounds"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--lighthouse", help="use torchft, with this address")
    given = parser.parse_args()
    source = bytearray(Path(argparse.__file__).read_bytes()[:90_000])
    given.text = torch.frombuffer(source, dtype=torch.int16).long() % given.vocabulary

    torch.manual_seed(0)
    model = Gpt(given.width, given.layers, given.vocabulary, given.length).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    generator = torch.Generator().manual_seed(given.site)
    num_parameters = sum(one.numel() for one in model.parameters())
    memory = psutil.Process().memory_info()
    own_bytes = memory.rss - memory.shared + 12 * num_parameters * (DEVICE == "cpu")  # with gradients and moments
    stops_s, training_s = [0.0] * given.rounds, 0.0

    began = now()
    with (in_torchft if given.lighthouse else in_murmuration)(given, model, optimizer) as (numbers, after_step):
        trained = now()
        start_s = trained - began
        for number in numbers:
            resumed = now()
            stops_s[max(0, number - 1) // given.steps] += resumed - trained
            loss = model(batch_of(given, generator))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            trained = now()
            training_s += trained - resumed
            after_step(loss)
    figures = {
        "parameters": num_parameters,
        "device": DEVICE,
        "own_bytes": own_bytes,
        "start_s": start_s,
        "stops_s": stops_s[:-1],  # the last exchange is a part of the end
        "training_s": training_s / given.rounds,
        "end_s": now() - trained,
    }
    (given.out / f"{given.site}.json").write_text(json.dumps(figures))


if __name__ == "__main__":
    main()
