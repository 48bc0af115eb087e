"""The group `job`. It imports a command only to run it, so that its help is quick."""

from __future__ import annotations

import importlib

import click

COMMANDS = {
    "submit": ("submit:submit", "Send a job to the sites."),
    "list": ("commands:list_", "Compare the jobs."),
    "show": ("commands:show", "Show each site's state of a job."),
    "wait": ("commands:wait", "Wait until a job has ended."),
    "approve": ("commands:approve", "Read jobs, and let this site run them."),
    "decline": ("commands:decline", "Refuse to run jobs at this site."),
    "cancel": ("commands:cancel", "End jobs at all sites."),
    "remove": ("commands:remove", "Delete the folders of ended jobs at this site."),
    "check": ("check:check", ""),
}
"""The place of each command in this package, and its summary. A command without a summary is hidden."""


class JobGroup(click.Group):
    """Knows its commands from `COMMANDS`."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002  # click's signature
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002  # as above
        if cmd_name not in COMMANDS:
            return None
        module, _, attribute = COMMANDS[cmd_name][0].partition(":")
        command: click.Command = getattr(importlib.import_module(f"{__package__}.{module}"), attribute)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002  # as above
        with formatter.section("Commands"):
            formatter.write_dl([(name, summary) for name, (_, summary) in COMMANDS.items() if summary])


@click.group(cls=JobGroup)
def job() -> None:
    """Run experiments at all sites of a swarm from `murmuration swarm new --jobs`.

    Each job is an ordinary swarm in DIR/jobs/NAME, so `status`, `report`, `export` and `predict` take that folder.
    """
