"""The sources of all that a device publishes. `peer.config.disclosure` decides which of them may leave it.

Each field of a published record declares one: `loss: Annotated[float | None, Source.TRAINING_ERROR] = None`.
"""

import enum
import functools
import typing
from collections.abc import Mapping


class Source(enum.Enum):
    """What a figure is computed from. The value names it in `audit` and in docs/training/data-protection.md."""

    MODEL = "trained weights"
    SQUARES = "mean squared gradient of each weight"
    SOLO_MODEL = "the model from before the first exchange"
    VOTES = "votes for the best model and its parts"
    COLUMN_MOMENTS = "mean and variance of each numeric column"
    COLUMN_HISTOGRAMS = "histogram of each numeric column"
    BUFFER_CHECKSUMS = "checksums of a script's local buffers"
    RIDGES = "weights of ridge regressions"
    SIZE = "number of records"
    STEPS = "number of local steps"
    SPEED = "time of a local step and of a transfer"
    TRAINING_ERROR = "training loss"
    HELD_OUT_SCORE = "score on held-out records"
    HELD_OUT = "sums of errors and targets on held-out records"
    HELD_OUT_HISTOGRAMS = "held-out records by class and score"
    METRICS = "metrics of a finished model"
    APP_METRICS = "metrics of a Flower app's ClientApp"
    POOLED = "values that a script pools"
    LOCAL_MODEL = "scores of this site's model and its neighbours"
    MAIN_CLASSES = "most frequent classes"
    SCHEMA = "the founder's categories, quantiles and scales"
    PUBLIC = "device name, addresses, software and rounds"  # and all else that no record determines


@functools.cache
def sources_of(record: type) -> Mapping[str, Source]:
    """Return the source of each field of a published record. Raises `TypeError` unless each declares exactly one."""
    sources = {}
    for name, hint in typing.get_type_hints(record, include_extras=True).items():
        declared = [mark for mark in getattr(hint, "__metadata__", ()) if isinstance(mark, Source)]
        if len(declared) != 1:
            raise TypeError(f"{record.__name__}.{name} is published, so it must declare one Source")
        sources[name] = declared[0]
    return sources
