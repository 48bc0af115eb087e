"""The misses that docs/research/benchmarks.md explains, and the exit code of the gallery's programs."""

from __future__ import annotations

import sys
from collections.abc import Sequence

DOCUMENTED = ("resnet-slow-line: best", "language-large: last", "unequal/outage", "pieces/outage", "dadao/outage")


def report_misses(missed: Sequence[str]) -> int:
    """Print all misses, and return the exit code: 1 if the manual lacks one of them."""
    if documented := [name for name in missed if name in DOCUMENTED]:
        print(f"Beyond the limit, as the manual documents: {'; '.join(documented)}", file=sys.stderr)
    if others := [name for name in missed if name not in DOCUMENTED]:
        print(f"Failed, or beyond the limit: {'; '.join(others)}", file=sys.stderr)
    return int(bool(others))
