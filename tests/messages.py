"""List the texts that users read: `python -m tests.messages [--kind KIND] [PATH ...]`.

Each line has the place, the kind and the text. The kinds are:

    help      the help of a command or option
    setting   the description of a setting, a parameter or a table of settings
    method    the description of a component, as `murmuration methods` shows it, or of a bundled scenario
    error     the message of an exception
    log       a log event, with its fields; the sentences of all events are in `peer/monitoring/log_events.py`
    debug     a log event that only the level `debug` shows
    page      a text of the web page
    text      any other text: status lines, hints, questions and reports
"""

import argparse
import ast
import itertools
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parent.parent
PACKAGES = ("peer", "murmuration", "netsim", "aggregation", "topology")
KINDS = ("help", "setting", "method", "error", "log", "debug", "page", "text")
LOG_CALL = re.compile(r"(^|[._])log(ger)?\.(debug|info|warning|error|exception)$")
INDIRECT_LOG_CALL = re.compile(r"(^|[._])(notice|FaultLog|report_micro_batch)$")  # the first argument is an event
EVENT_PARAMETERS = ("event", "stalled")
EVENT = re.compile(r"[a-z]+(_[a-z]+)*")
PAGE_TEXT = re.compile(r"//.*|\"((?:[^\"\\\n]|\\.)*)\"|`([^`\n]*)`")  # a comment, or a string of JavaScript
PROSE = re.compile(r"[A-Za-z]{2}.* .*[A-Za-z{]|\{\}:? [A-Za-z]{2}")  # a word beside another word or a value
SQL = re.compile(r"(SELECT|INSERT|UPDATE|DELETE|CREATE|PRAGMA) ")


class Message(NamedTuple):
    line: int
    kind: str
    text: str


def messages_in(source: str) -> list[Message]:
    """Return the messages of a Python file, in the order of its lines."""
    return sorted(_messages(ast.parse(source), "text"))


def messages_in_page(source: str) -> list[Message]:
    """Return the texts of the HTML body and of the script, which follow the style sheet."""
    found, is_script = [], False
    head, _, body = source.rpartition("</style>")
    for number, line in enumerate(body.splitlines(), head.count("\n") + 1):
        is_script = is_script or "<script>" in line
        if is_script:
            strings = (re.sub(r"\$\{[^}]*\}", "{}", "".join(groups)) for groups in PAGE_TEXT.findall(line))
            texts = [text for text in strings if PROSE.search(text) or re.fullmatch(r"[A-Z][a-z]+", text)]
        else:
            texts = re.findall(r">([^<>]*\w[^<>]*)<", line)
        found += [Message(number, "page", text.strip()) for text in texts]
    return found


def messages_in_scenario(source: str) -> list[Message]:
    """Return the description of a scenario or of a network plan."""
    text = " ".join(tomllib.loads(source).get("about", "").split())
    return [Message(source.partition("\nabout")[0].count("\n") + 2, "method", text)] if text else []


READERS = {".py": messages_in, ".html": messages_in_page, ".toml": messages_in_scenario}


def _messages(node: ast.AST, kind: str) -> Iterator[Message]:
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return  # a docstring
    if isinstance(node, ast.Assert):
        return  # for contributors
    yield from _events_in_parameters(node)
    if isinstance(node, ast.Constant | ast.JoinedStr):
        text = _text(node)
        if PROSE.search(text) and not SQL.match(text):
            yield Message(node.lineno, kind, text)
    elif isinstance(node, ast.FunctionDef | ast.ClassDef):
        if (text := " ".join((ast.get_docstring(node) or "").split())) and (shown_as := _docstring_kind(node)):
            yield Message(node.lineno, shown_as, text)
        if node.name.endswith("Config"):
            for field, below in itertools.pairwise(node.body):
                if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
                    yield Message(below.lineno, "setting", " ".join(_text(below.value).split()))
    elif isinstance(node, ast.Raise):
        kind = "error"
    elif isinstance(node, ast.keyword) and node.arg in ("help", "short_help", "epilog"):
        kind = "help"
    elif isinstance(node, ast.Call):
        called = _name(node.func)
        if called.startswith("re.") or called == "cast":
            return
        if called in ("setting", "msgspec.Meta", "Meta"):
            kind = "setting"
        elif node.args and (LOG_CALL.search(called) or INDIRECT_LOG_CALL.search(called)):
            first, fields = node.args[0], ", ".join(field.arg or "..." for field in node.keywords)
            for name in map(_text, (first.body, first.orelse) if isinstance(first, ast.IfExp) else (first,)):
                if EVENT.fullmatch(name):
                    yield Message(node.lineno, "debug" if called.endswith(".debug") else "log", f"{name}({fields})")
    children = node.values if isinstance(node, ast.JoinedStr) else ast.iter_child_nodes(node)
    for child in children:
        if not (isinstance(node, ast.JoinedStr) and isinstance(child, ast.Constant)):
            yield from _messages(child, kind)


def _events_in_parameters(node: ast.AST) -> Iterator[Message]:
    """Return the log events that are passed by keyword, or that are the default of a keyword."""
    given: list[tuple[str | None, ast.expr | None]] = []
    if isinstance(node, ast.keyword):
        given = [(node.arg, node.value)]
    elif isinstance(node, ast.arguments):
        given = list(zip((one.arg for one in node.kwonlyargs), node.kw_defaults, strict=True))
    for name, value in given:
        if name in EVENT_PARAMETERS and value is not None and EVENT.fullmatch(_text(value)):
            yield Message(value.lineno, "log", f"{_text(value)}()")


def _docstring_kind(node: ast.FunctionDef | ast.ClassDef) -> str:
    """Return the kind of a docstring that users see, and otherwise ""."""
    if isinstance(node, ast.FunctionDef):
        return "help" if any(_name(one).endswith((".command", ".group")) for one in node.decorator_list) else ""
    if any(_name(base) == "Section" for base in node.bases):
        return "setting"
    has_parameters = any(isinstance(part, ast.ClassDef) and part.name == "Config" for part in node.body)
    return "method" if has_parameters or "Source:" in (ast.get_docstring(node) or "") else ""


def _name(node: ast.AST) -> str:
    """Return the dotted name of a function or class, also of one that is called."""
    if isinstance(node, ast.Attribute):
        return f"{_name(node.value)}.{node.attr}"
    return _name(node.func) if isinstance(node, ast.Call) else getattr(node, "id", "")


def _text(node: ast.AST) -> str:
    """Return a string on one line, with `{}` for each inserted value. Other nodes have no text."""
    parts = node.values if isinstance(node, ast.JoinedStr) else [node]
    if not isinstance(node, ast.JoinedStr) and not isinstance(getattr(node, "value", None), str):
        return ""
    return " ".join("".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in parts).split())


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("paths", nargs="*", type=Path, metavar="PATH", help="files or folders; default: all packages")
    parser.add_argument("--kind", choices=KINDS, action="append", help="only this kind; may be repeated")
    options = parser.parse_args(arguments)
    for path in options.paths or [ROOT / package for package in PACKAGES]:
        if not path.exists():
            parser.error(f"{path}: no such file or folder")
        for file in sorted(one for one in path.rglob("*") if one.suffix in READERS) if path.is_dir() else [path]:
            name = file.relative_to(ROOT) if file.is_relative_to(ROOT) else file
            for message in READERS.get(file.suffix, messages_in)(file.read_text(encoding="utf-8")):
                if message.kind in (options.kind or KINDS):
                    sys.stdout.write(f"{name}:{message.line}: {message.kind}: {message.text}\n")


if __name__ == "__main__":
    main()
