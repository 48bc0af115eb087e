"""flake8-async in a third of its time: `python .ci/async_rules.py --disable CODES FILES`.

Most of it goes into concrete syntax trees, which it walks five times for two rules and for `noqa` comments. Of the
two, ruff has ASYNC100, and ASYNC101 can only be broken by a file with a `yield`: only those are looked at in full.
"""

import sys
from collections.abc import Iterable

from flake8_async import main
from flake8_async.base import Error
from flake8_async.runner import Flake8AsyncRunner_cst
from flake8_async.visitors.visitor_utility import NOQA_INLINE_REGEXP

in_full = Flake8AsyncRunner_cst.run


def run(self: Flake8AsyncRunner_cst) -> Iterable[Error]:
    """Return the errors that only a concrete syntax tree shows, and note the lines with `noqa` comments."""
    if "yield" in self.module.code:
        yield from in_full(self)
        return
    for line, text in enumerate(self.module.code.splitlines(), 1):
        if found := NOQA_INLINE_REGEXP.search(text):
            self.noqas[line] = set((found["codes"] or "").replace(",", " ").split())


Flake8AsyncRunner_cst.run = run
sys.exit(main())
