"""The work around a mix. `base.py` has the interface, and `aggregation.method` calls it for trainer and simulator."""

from aggregation.stages.base import Stage
from aggregation.stages.best_model import KeptModel
from aggregation.stages.bound import Bound
from aggregation.stages.momentum import Momentum
from aggregation.stages.pieces import Turn
from aggregation.stages.rounding import Rounding, WholeModels
from aggregation.store import ITERATE

STAGES: tuple[type[Stage], ...] = (Turn, Bound, Momentum, KeptModel, Rounding, WholeModels)
"""Each hook runs in this order."""

RESTING = frozenset({ITERATE, *(name for stage in STAGES for name in stage.resting)})
"""The state of all stages that is as large as the model."""
