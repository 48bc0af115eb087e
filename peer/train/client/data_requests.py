"""The requests about the local data. They fit between any two other requests. Imports no torch."""

import msgspec

from peer.status.device import DataStatus
from peer.train.client.requests import (
    TrainerRequest,
)


class LabelCounts(msgspec.Struct, frozen=True):
    """The result of `CountLabels`: the training samples of each class. It is empty if samples have no labels."""

    counts: dict[int, int] = {}


class CountLabels(TrainerRequest[LabelCounts], frozen=True, tag=True):
    """Count the labels of the local training samples, for the sampler `affinity`."""


class Reloaded(msgspec.Struct, frozen=True):
    """The result of `Reload`. If `data` is None, the trainer keeps its earlier samples."""

    data: DataStatus | None = None
    error: str = ""  # why the files are unusable; "" if they have only changed again
    changes: tuple[str, ...] = ()  # sharp differences from the earlier samples


class Reload(TrainerRequest[Reloaded], frozen=True, tag=True):
    """Read the data again, if its files have `version` before and after that. Sliced local steps are dropped."""

    version: str


class DataDigest(msgspec.Struct, frozen=True):
    """The result of `DigestData`."""

    digest: str
    earlier: str = ""  # the digest that release 0.5.0 gave the same data, if that is another


class DigestData(TrainerRequest[DataDigest], frozen=True, tag=True):
    """Hash the content of the local data."""
