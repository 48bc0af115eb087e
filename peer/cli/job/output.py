"""The option `--json` of the commands that also print text while they work."""

import contextlib
import sys
from collections.abc import Callable, Iterator

import click
import msgspec


@contextlib.contextmanager
def only_json(as_json: bool) -> Iterator[Callable[[object], None]]:
    """Yield the function that prints the result as JSON. With `as_json`, all other output goes to standard error."""
    if not as_json:
        yield lambda _value: None
        return
    output = sys.stdout
    with contextlib.redirect_stdout(sys.stderr):
        yield lambda value: click.echo(msgspec.json.encode(value).decode(), file=output)
