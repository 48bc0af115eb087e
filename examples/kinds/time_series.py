# /// script
# dependencies = ["pandas", "torch"]
# ///
"""Time series: forecast the temperature for the next six hours. A CSV file has one row for each station and hour."""

import sys
from pathlib import Path

import pandas as pd
import torch
from torch import nn

PAST, AHEAD, STRIDE = 24, 6, 7  # hours
metric_name = "skill"


class Forecast(nn.Sequential):
    def forward(self, past):
        """Forecast changes from the last value, so that the model also suits other seasons."""
        now = past[:, -1:]
        return now + 5 * super().forward((past - now) / 5)


def model(hidden=64):
    return Forecast(nn.Linear(PAST, hidden), nn.ReLU(), nn.Linear(hidden, AHEAD))


def stations(path):
    """Return the hourly values of each station. Missing hours are NaN."""
    table = pd.read_csv(path, parse_dates=["time"], index_col="time")
    hourly = (rows["temperature"].resample("h").mean() for _, rows in table.groupby("station"))
    return [torch.tensor(values.to_numpy("float32")) for values in hourly]


def windows(path):
    """Return the windows without gaps, and the week in which each begins."""
    cut = [values.unfold(0, PAST + AHEAD, STRIDE) for values in stations(path)]
    weeks = torch.cat([torch.arange(len(one)) * STRIDE // (7 * 24) for one in cut])
    is_whole = ~torch.cat(cut).isnan().any(1)
    return torch.cat(cut)[is_whole], weeks[is_whole]


def data(path):
    return torch.utils.data.TensorDataset(*windows(path)[0].split([PAST, AHEAD], dim=1))


def groups(path):
    """Hold out whole weeks, because neighbouring windows overlap."""
    return windows(path)[1]


def inputs(path):
    """Return the last day of each station, in the order of their names."""
    return [values[-PAST:] for values in stations(path)]


def metric(model, batch):
    """Return the share of the squared error that the model saves, compared with repeating the last value."""
    past, future = batch
    return 1 - (model(past) - future).square().sum() / (past[:, -1:] - future).square().sum()


if __name__ == "__main__":  # writes real weather of 2013 into a folder; each site is an airport of New York
    from rdatasets import data as shipped

    folder = Path(sys.argv[1])
    folder.mkdir(parents=True, exist_ok=True)
    table = shipped("nycflights13", "weather").rename(columns={"origin": "station", "time_hour": "time"})
    table["temperature"] = ((table["temp"] - 32) / 1.8).round(1)
    sites = table["station"].map({"EWR": "a", "JFK": "b", "LGA": "c"}).mask(table["month"] > 9, "test")
    for site, rows in table.groupby(sites):
        rows[["station", "time", "temperature"]].to_csv(folder / f"{site}.csv", index=False)
