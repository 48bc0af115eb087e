"""Writes the results of `pooled_mean_std` and `pooled_categories` into an export, and their part of its README."""

from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from peer.core.pooling.results import Categories, PooledMoments, PoolResult
from peer.quoting import in_markdown
from peer.store.pooled import PoolRecord

POOLED_JSON = "pooled.json"

USAGE = f"""## Pooled values

**The model needs the scales and categories that the sites have agreed on.** `{POOLED_JSON}` has them.
Apply each one where the training script does. These functions take and return tensors, or lists of categories:

```python
import json
from pathlib import Path

import torch

pooled = json.loads(Path("{POOLED_JSON}").read_bytes())
"""
FUNCTIONS = {
    "pooled_mean_std": """
def standardise(name, x):
    mean, std = (torch.tensor(pooled[name][key], dtype=(x / 1).dtype, device=x.device) for key in ("mean", "std"))
    return (x - mean) / std


def unstandardise(name, x):
    return x * x.new_tensor(pooled[name]["std"]) + x.new_tensor(pooled[name]["mean"])
""",
    "pooled_categories": """
def encode(name, values):
    places = {category: place for place, category in enumerate(pooled[name]["categories"])}
    return torch.tensor([places[value] for value in values])


def decode(name, places):
    return [pooled[name]["categories"][place] for place in places]
""",
}
USES = {
    "pooled_mean_std": ("x = standardise({}, x)", "unstandardise({}, model(x))"),
    "pooled_categories": ("x = encode({}, values)", "decode({}, model(x).argmax(-1))"),
}


def exported_results(record: PoolRecord) -> list[PoolResult]:
    """Return the helpers' results. Those of `all_gather` stay in the swarm, because they show single sites."""
    return [result for result in record.results if result.call.function in FUNCTIONS and not result.error]


def write_pooled(folder: Path, record: PoolRecord) -> list[str]:
    """Write `POOLED_JSON` if there are results, and return the lines for the README."""
    results = exported_results(record)
    if not results:
        return []
    content = msgspec.json.encode({result.call.name: _as_json(result) for result in results})
    (folder / POOLED_JSON).write_bytes(msgspec.json.format(content) + b"\n")
    calls = [result.call for result in results]
    lines = [USAGE, *(code for function, code in FUNCTIONS.items() if any(one.function == function for one in calls))]
    lines[-1] += "```\n"
    lines += ["| name | if it is for inputs | if it is for targets |", "|---|---|---|"]
    for call in calls:
        quoted = repr(call.name).translate({ord(sign): rf"\x{ord(sign):x}" for sign in "<`|"})
        remark = "" if record.used is None or call.name in record.used else " (not used in the newest run)"
        uses = " | ".join(f"`{use.format(quoted)}`" for use in USES[call.function])
        lines.append(f"| {in_markdown(call.name)}{remark} | {uses} |")
    return [*lines, ""]


def _as_json(result: PoolResult) -> dict[str, Any]:
    if result.call.function == "pooled_categories":
        return {"categories": msgspec.msgpack.decode(result.value, type=Categories)}
    moments = msgspec.msgpack.decode(result.value, type=PooledMoments)
    mean, std = (np.reshape(values, moments.shape).tolist() for values in (moments.means, moments.deviations))
    return {"mean": mean, "std": std} | ({"columns": moments.names} if moments.names else {})
