"""Checks that a job's script has imported the job's own files, and no installed copy of them."""

import json
import os
import sys
from pathlib import Path

from peer.errors import TrainerError

ROOTS_VARIABLE = "MURMURATION_CODE_ROOTS"  # a JSON list of folders; the first one contains the others
RESERVED = sys.stdlib_module_names | {"murmuration", "peer", "aggregation", "topology", "netsim"}


def check_imports() -> None:
    """Raise `TrainerError` if a module of the job came from elsewhere. The import path cannot prevent all cases."""
    roots = [Path(root).resolve() for root in json.loads(os.environ.get(ROOTS_VARIABLE, "[]"))]
    sent = {path.stem for root in roots for path in root.glob("*")} - RESERVED
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__file__", None) if name.partition(".")[0] in sent else None
        if not file or Path(file).resolve().is_relative_to(roots[0]):
            continue
        relative = name.replace(".", "/") + ("/__init__.py" if Path(file).stem == "__init__" else ".py")
        if any((root / relative).is_file() for root in roots):
            raise TrainerError(
                f"the job has sent the module {name}, but the script has imported {file}; give the job's package an "
                "__init__.py or another name, or uninstall the site's copy"
            )
