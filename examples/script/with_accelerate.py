"""A loop with accelerate that ends by itself, resumes after a crash, and saves the swarm's final model.

murmuration run DIR -- accelerate launch with_accelerate.py TRAIN.csv TEST.csv OUT
"""

import sys

import pandas as pd
import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import murmuration

KINDS = ["Barolo", "Grignolino", "Barbera"]
EPOCHS = 20


def read(path):
    table = pd.read_csv(path)
    kinds = torch.tensor([KINDS.index(name) for name in table.pop("cultivar")])
    return torch.tensor(table.to_numpy()).float(), kinds


def accuracy(model):
    return float((model(test_x.to(accelerator.device)).argmax(1).cpu() == test_y).float().mean())


(x, y), (test_x, test_y) = read(sys.argv[1]), read(sys.argv[2])
mean, deviation = test_x.mean(0), test_x.std(0)  # the same scale on every device
x, test_x = (x - mean) / deviation, (test_x - mean) / deviation
accelerator = Accelerator(step_scheduler_with_optimizer=False)
torch.manual_seed(1)
model = nn.Sequential(nn.Linear(13, 16), nn.ReLU(), nn.Linear(16, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)
loader = DataLoader(TensorDataset(x, y), batch_size=8, shuffle=True)
model, optimizer, schedule, loader = accelerator.prepare(model, optimizer, schedule, loader)

with murmuration.join(model, samples=len(y), evaluate=accuracy, keep=[optimizer, schedule]) as swarm:
    for _ in swarm.epochs(EPOCHS):
        for inputs, kinds in swarm.batches(loader):
            loss = nn.functional.cross_entropy(model(inputs), kinds)
            optimizer.zero_grad()
            accelerator.backward(loss)
            optimizer.step()
            swarm.step(loss)
        schedule.step()
accelerator.save_model(model, sys.argv[3])
accelerator.print(f"accuracy {accuracy(model):.3f}")
accelerator.end_training()
