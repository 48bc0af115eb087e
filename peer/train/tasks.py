"""Opens a model from `Device.model` that a user has pickled before release 0.10.0. The tasks are in `peer.tasks`."""

import importlib
import sys
from types import ModuleType
from typing import Any

MOVED = {
    "dataset_sets": "networks",
    **{name: name for name in ("table", "table.model", "table.network", "table.ridge")},
    **{name: name for name in ("pretrained", "pretrained.model", "pretrained.frozen_base")},
}


class _Moved(ModuleType):
    """Imports the new module only when it is used, because some need optional packages."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        moved = MOVED[self.__name__.removeprefix(f"{__name__}.")]
        return getattr(importlib.import_module(f"peer.tasks.{moved}"), name)


sys.modules.update({f"{__name__}.{old}": _Moved(f"{__name__}.{old}") for old in MOVED})
