"""The training script of `benchmarks.busy_gpu`: SITE PARAMETERS STEPS ROUNDS STEP_S FOLDER.

The first step of each round is a real one of AdamW. All steps last `STEP_S`, and sleep as if a GPU computed.
It adds a line with the seconds of each round to FOLDER/SITE.jsonl.
"""

import json
import math
import sys
import time
from pathlib import Path

import torch
from torch import nn

import murmuration

LAYERS = 12


def main(site: str, parameters: int, steps: int, rounds: int, step_s: float, folder: Path) -> None:
    """Train, and time the loop."""
    width = round(math.sqrt(parameters / LAYERS))
    model = nn.ModuleList(nn.Linear(width, width) for _ in range(LAYERS))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    with murmuration.join(model, samples=steps, keep=[optimizer], batch_size=1) as swarm:
        for _ in range(rounds):
            began, stopped_s = time.monotonic(), 0.0
            inputs = torch.randn(2, width)
            loss = torch.stack([layer(inputs).square().mean() for layer in model]).mean()
            loss.backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            for step in range(1, steps + 1):
                time.sleep(max(0.0, began + stopped_s + step * step_s - time.monotonic()))
                stopped_at = time.monotonic()
                swarm.step(loss)
                stopped_s += time.monotonic() - stopped_at
            with (folder / f"{site}.jsonl").open("a") as file:
                file.write(json.dumps({"all_s": time.monotonic() - began, "stopped_s": stopped_s}) + "\n")


if __name__ == "__main__":
    site, parameters, steps, rounds, step_s, folder = sys.argv[1:]
    main(site, int(parameters), int(steps), int(rounds), float(step_s), Path(folder))
