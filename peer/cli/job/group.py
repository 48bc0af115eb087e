"""The group `job`."""

import click

from peer.cli.lazy_group import LazyGroup

COMMANDS = {
    "submit": ("peer.cli.job.submit:submit", "Send a job to the sites."),
    "list": ("peer.cli.job.commands:list_", "Compare the jobs."),
    "show": ("peer.cli.job.commands:show", "Show each site's state of a job."),
    "log": ("peer.cli.job.log:log", "Print the output of a job's script at this site."),
    "wait": ("peer.cli.job.commands:wait", "Wait until a job has ended."),
    "approve": ("peer.cli.job.commands:approve", "Read jobs, and let this site run them."),
    "diff": ("peer.cli.job.commands:diff", "Show all changes of a job's files since the last approval."),
    "decline": ("peer.cli.job.commands:decline", "Refuse to run jobs at this site."),
    "cancel": ("peer.cli.job.commands:cancel", "End jobs at all sites."),
    "release": ("peer.cli.job.commands:release", "Get back the ε of jobs that have taken no step here."),
    "remove": ("peer.cli.job.commands:remove", "Delete the folders of ended jobs at this site."),
    "check": ("peer.cli.job.check:check", ""),
}


@click.group(cls=LazyGroup, known=COMMANDS)
def job() -> None:
    """Run experiments at all sites of a swarm from `murmuration swarm new --jobs`.

    Each job is an ordinary swarm in DIR/jobs/NAME, so `status`, `report` and `export` take that folder.
    """
