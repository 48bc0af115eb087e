"""The training script of `benchmarks.pooled`. Its arguments are the file, the site, the scale and the seed."""

import hashlib
import sys

import numpy as np
import pandas as pd
import torch
from torch import nn

import murmuration


def main(file: str, site: str, scale: str, seed: str) -> None:
    """Train on one site's districts, and print the hash of the scale and R² on its region's test rows."""
    table = pd.read_csv(file).sample(frac=1, random_state=int(seed))
    is_inland = (table.pop("ocean_proximity") == "INLAND").to_numpy()
    y = torch.tensor(table.pop("median_house_value").to_numpy() / 1e5).float()
    rows, tenth = table.to_numpy(), np.arange(len(table)) % 10
    is_test, is_early = tenth < 2, tenth > 2
    is_local = {"coast": is_early & ~is_inland, "inland": is_early & is_inland, "late": tenth == 2}[site]
    if scale == "pooled":
        mean, std = murmuration.pooled_mean_std("inputs", rows[is_local])
    else:
        known = rows[is_early if scale == "numpy" else is_local]
        mean, std = np.nanmean(known, axis=0), np.nanstd(known, axis=0)
    print("scale", hashlib.sha256(mean.tobytes() + std.tobytes()).hexdigest())
    x = torch.tensor((rows - mean) / std).float().nan_to_num()
    local = torch.tensor(np.flatnonzero(is_local))
    torch.manual_seed(int(seed))
    model = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1), nn.Flatten(0))
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)
    with murmuration.join(model, samples=len(local), keep=[optimizer]) as swarm:
        for _ in swarm.epochs(30):
            for batch in torch.split(local[torch.randperm(len(local))], 128):
                loss = nn.functional.mse_loss(model(x[batch]), y[batch])
                optimizer.zero_grad()
                torch.autograd.backward(loss)
                optimizer.step()
                swarm.step(loss)
    test = is_test & (is_inland == (site == "inland"))
    print("r2", 1 - (nn.functional.mse_loss(model(x[test]), y[test]) / y[test].var(correction=0)).item())


if __name__ == "__main__":
    main(*sys.argv[1:])
