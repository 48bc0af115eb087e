"""Makes the imports at the start of a process cheaper."""

import contextlib
import gc
import sys
from collections.abc import Iterator

NEVER = 2**30


@contextlib.contextmanager
def long_lived_objects() -> Iterator[None]:
    """Let the garbage collector inspect each object of this block only once, because imported modules stay.

    Otherwise it scans all modules repeatedly, which takes a fifth of the time of a large import.
    """
    young, *older = gc.get_threshold()
    num_modules = len(sys.modules)
    gc.set_threshold(young, NEVER)
    try:
        yield
    finally:
        if len(sys.modules) > num_modules:  # frozen garbage is never freed, so a repeated block must not freeze
            gc.freeze()
        gc.set_threshold(young, *older)
