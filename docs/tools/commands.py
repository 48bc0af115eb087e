"""The site's reference of the commands, from their help texts."""

import html
import inspect
import re
from collections.abc import Iterator

import click

from docs.tools.reference import table_head, table_row
from peer.cli.main import cli


def commands_page() -> str:
    """Return the page with all commands."""
    head = ["# Commands", "", "Each command prints this text with `--help`.", ""]
    return "\n".join([*head, *_sections(click.Context(cli, info_name="murmuration"), "##")])


def _sections(parent: click.Context, level: str) -> Iterator[str]:
    group = parent.command
    if not isinstance(group, click.Group):
        return
    for name in sorted(group.list_commands(parent)):
        command = group.get_command(parent, name)
        if command is None or command.hidden:
            continue
        context = click.Context(command, parent, info_name=name)
        usage = " ".join([context.command_path, *command.collect_usage_pieces(context)])
        text = inspect.cleandoc(command.help or "").replace("\b\n", "")
        yield from (f"{level} {context.command_path.removeprefix('murmuration ')}", "", f"```text\n{usage}\n```", "")
        yield from (re.sub(r"(?m)^ +", "    ", text), "")
        listed = [parameter for parameter in command.params if isinstance(parameter, click.Option)]
        if options := [record for option in listed if (record := option.get_help_record(context))]:
            yield from table_head("option", "meaning")
            yield from (
                table_row(f"`{names.replace('|', ', ')}`", html.escape(about, False)) for names, about in options
            )
            yield ""
        yield from _sections(context, f"{level}#")
