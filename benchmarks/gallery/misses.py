"""The misses that benchmarks/README.md explains, and the exit code of the gallery's programs."""

import sys
from collections.abc import Mapping

from benchmarks.gallery.runs import HIGHER_IS_BETTER

DOCUMENTED = {
    "resnet-slow-line: best": 0.05,
    "resnet-slow-line-frozen: best": 0.07,
    "language-large: last": 0.035,
    "unequal/outage": 0.105,
    "pieces/outage": 0.15,
    "dadao/outage": 0.11,
}
"""The largest `shortfall` that each of them may have."""


def shortfall(score: str, own: float, other: float) -> float:
    """Return by how much `own` is worse: the difference of two accuracies, or a share of the `other` loss."""
    return other - own if score in HIGHER_IS_BETTER else own / other - 1


def report_misses(missed: Mapping[str, float]) -> int:
    """Print all misses with their shortfalls. Return 1 if the manual lacks one of them, or if one has got worse."""
    known = [name for name, size in missed.items() if name in DOCUMENTED and size <= DOCUMENTED[name]]
    others = [name for name in missed if name not in known]
    for title, names in (("Beyond the limit, as the manual documents", known), ("Failed, or beyond the limit", others)):
        if names:
            print(f"{title}: {'; '.join(f'{name} by {missed[name]:.1%}' for name in names)}", file=sys.stderr)
    return int(bool(others))
