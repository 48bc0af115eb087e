"""Tells a script where its device keeps the privacy budget, because it needs that before `join`. Imports no torch."""

import json
import os
from pathlib import Path
from typing import NamedTuple

from peer.config.swarm_file import PrivacySettings
from peer.train.client.settings import TrainConfig

BUDGET_VARIABLE = "MURMURATION_BUDGET"


class BudgetPlace(NamedTuple):
    """The guarantee of a site, and the folder of its ledger."""

    privacy: PrivacySettings
    folder: Path


def budget_variables(config: TrainConfig) -> dict[str, str]:
    """Return the part of a script's environment that describes its budget, if the swarm has one."""
    privacy, folder = config.privacy, config.folder.parent.absolute()
    return {BUDGET_VARIABLE: json.dumps([privacy.epsilon, privacy.delta, str(folder)])} if privacy.epsilon else {}


def take_budget_place() -> BudgetPlace | None:
    """Return the budget that a daemon has given this script. Later child processes do not get it."""
    if not (text := os.environ.pop(BUDGET_VARIABLE, "")):
        return None
    epsilon, delta, folder = json.loads(text)
    return BudgetPlace(PrivacySettings(epsilon=epsilon, delta=delta), Path(folder))
