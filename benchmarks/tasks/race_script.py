"""The training script of `benchmarks.race`. Its arguments are a site's number, and a JSON object of `Race`.

A small language model learns the site's text. Further layers make the model large. They have a loss of their own, once
a round. All steps last `step_s`, and sleep as if a GPU computed. The script logs the test loss of its local model.
With hivemind, it runs in an environment that lacks this project.
"""

import importlib
import itertools
import json
import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

CONTEXT, LETTERS, BATCH = 8, 128, 32
LAYERS = 12
LOG_STEPS = 50

Step = Callable[[Tensor], None]


class Race(NamedTuple):
    """`addresses` are those of the sites, and empty under a daemon. `texts` and `out` are folders."""

    texts: str
    out: str
    seed: int
    parameters: int
    steps: int  # of a round
    seconds: float  # of the race; the script runs until it is killed
    step_s: float
    addresses: list[str]
    compression: str = ""  # a class of hivemind


class Model(nn.Module):
    """The layers of the language model lie between the large ones, so that they are in different pieces."""

    def __init__(self, parameters: int) -> None:
        super().__init__()
        width = round(math.sqrt(parameters / LAYERS))
        self.embedding = nn.Embedding(LETTERS, 16)
        self.front = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS // 2))
        self.hidden = nn.Linear(CONTEXT * 16, 64)
        self.back = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS // 2))
        self.head = nn.Linear(64, LETTERS)
        self._width = width

    def text_loss(self, contexts: Tensor, letters: Tensor) -> Tensor:
        features = nn.functional.gelu(self.hidden(self.embedding(contexts).flatten(1)))
        return nn.functional.cross_entropy(self.head(features), letters)

    def other_loss(self) -> Tensor:
        inputs = torch.randn(2, self._width)
        return torch.stack([layer(inputs).square().mean() for layer in (*self.front, *self.back)]).mean()


@contextmanager
def with_murmuration(race: Race, model: Model, optimizer: torch.optim.Optimizer) -> Iterator[Step]:
    """Yield the function that ends a step."""
    join = importlib.import_module("murmuration").join
    with join(model, samples=race.steps * BATCH, keep=[optimizer], batch_size=BATCH) as swarm:

        def step(loss: Tensor) -> None:
            optimizer.step()
            swarm.step(loss)

        yield step


@contextmanager
def with_hivemind(race: Race, site: int, optimizer: torch.optim.Optimizer) -> Iterator[Step]:
    """Yield the function that ends a step, when all sites are ready. The sites have the same first weights."""
    hivemind = importlib.import_module("hivemind")
    out = Path(race.out)
    first_peer = [_written(out / "0.peer")] if site else []
    listen = [f"/ip4/{race.addresses[site]}/tcp/4001"]
    dht = hivemind.DHT(initial_peers=first_peer, host_maddrs=listen, nat_port_map=False, start=True)
    averaged = hivemind.Optimizer(
        dht=dht,
        run_id="race",
        optimizer=optimizer,
        batch_size_per_step=BATCH,
        target_batch_size=len(race.addresses) * race.steps * BATCH,
        use_local_updates=True,
        delay_state_averaging=True,
        state_averaging_compression=getattr(hivemind.compression, race.compression)(),
        matchmaking_time=3.0,  # its advice for a small run; with the default, it trains still less
        averaging_timeout=120.0,
        verbose=True,
    )
    (out / f"{site}.peer").write_text(str(dht.get_visible_maddrs()[0]))
    for other in range(len(race.addresses)):
        _written(out / f"{other}.peer")
    yield lambda _: averaged.step()


def _written(path: Path) -> str:
    while not (path.exists() and (text := path.read_text())):
        time.sleep(0.1)
    return text


def _rows(path: Path) -> tuple[Tensor, Tensor]:
    arrays = np.load(path)
    return torch.tensor(arrays["x"]), torch.tensor(arrays["y"])


def main(site: int, race: Race) -> None:
    """Train, and log the loss."""
    torch.set_num_threads(1)
    torch.manual_seed(race.seed)
    model = Model(race.parameters)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3, fused=True)
    contexts, letters = _rows(Path(race.texts, f"site-{site:03}.npz"))
    test = _rows(Path(race.texts, "test.npz"))
    batches = torch.Generator().manual_seed(race.seed * 1000 + site)
    joined = with_hivemind(race, site, optimizer) if race.addresses else with_murmuration(race, model, optimizer)
    with joined as end_step, Path(race.out, f"{site}.jsonl").open("w", buffering=1) as log:
        began, stopped_s = time.monotonic(), 0.0
        for step in itertools.count(1):
            rows = torch.randint(len(letters), (BATCH,), generator=batches)
            loss = model.text_loss(contexts[rows], letters[rows])
            optimizer.zero_grad()
            (loss + model.other_loss() if step % race.steps == 1 else loss).backward()  # type: ignore[no-untyped-call]
            time.sleep(max(0.0, began + stopped_s + step * race.step_s - time.monotonic()))
            stopped_at = time.monotonic()
            end_step(loss)
            stopped_s += time.monotonic() - stopped_at
            if step % LOG_STEPS == 0:
                with torch.no_grad():
                    line = {"step": step, "s": time.monotonic() - began, "loss": float(model.text_loss(*test))}
                log.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), Race(**json.loads(sys.argv[2])))
