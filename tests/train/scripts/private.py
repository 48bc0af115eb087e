"""A private script on a part of the digits. It counts its real steps in a file beside its data's name."""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

import murmuration

name, counts, *habits = sys.argv[1:]
part = int(Path(name).read_text())
x, y = map(torch.tensor, load_digits(return_X_y=True))
loader = DataLoader(TensorDataset(x[part:1500:2].float() / 16, y[part:1500:2]), batch_size=64)
model = torch.nn.Linear(64, 10)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
if "plain" not in habits:
    model, optimizer, loader = murmuration.make_private(model, optimizer, loader, epochs=8, max_grad_norm=1.0)
if "plateau" in habits:
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
counter = Path(f"{counts}-{part}")
while counter.exists() and Path("absent").exists():  # a test delays the return after a kill
    time.sleep(0.1)
with murmuration.join(model, samples=len(loader.dataset), keep=[optimizer]) as swarm:
    for _ in swarm.epochs(8):
        for inputs, targets in swarm.batches(loader):
            loss = torch.nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            with counter.open("a") as file:
                file.write(".")
            if str(counter.stat().st_size + part) in habits:
                os.kill(os.getpid(), signal.SIGKILL)
            swarm.step(loss)
sys.stdout.write(f"last loss {loss.item():.2f}\n")
