"""`python -m netsim.namespaces clean | plans | run PLAN`: remove leftovers, list the plans, or run one."""

import contextlib
import signal

import click

from netsim.namespaces.lab import lab
from netsim.namespaces.plan import FOLDER, INTERNET, names, read_plan
from netsim.namespaces.spaces import leftovers
from peer.errors import MurmurationError


@click.group()
def namespaces() -> None:
    """Networks with real NATs, in Linux namespaces."""


@namespaces.command()
@click.option("--all", "everything", is_flag=True, help="Also those of labs that still run.")
def clean(everything: bool) -> None:
    """Remove the namespaces of labs that were killed."""
    for space in leftovers(of_the_living=everything):
        space.remove()
        click.echo(f"removed {space.name}")


@namespaces.command()
def plans() -> None:
    """List the plans that come with murmuration."""
    for name in names():
        click.echo(f"{name:20} {read_plan(FOLDER / f'{name}.toml').about}")


@namespaces.command()
@click.argument("plan")
def run(plan: str) -> None:
    """Hold a network open until Ctrl-C, to look around in it with `ip netns exec`."""
    with contextlib.suppress(KeyboardInterrupt), lab(read_plan(plan)) as network:
        for host in network.plan.hosts:
            seen = network.outside(host.name)
            click.echo(f"{network.space(host.name).name:24} {network.address(host.name):16} seen as {seen}")
        click.echo(f"For your shell: LAB={network.space(INTERNET).name.removesuffix(f'-{INTERNET}')}")
        click.echo("Ctrl-C removes it.")
        signal.pause()
    click.echo("The network is removed.")


if __name__ == "__main__":
    try:
        namespaces(standalone_mode=False)
    except (MurmurationError, click.ClickException) as error:
        raise SystemExit(f"error: {error if isinstance(error, MurmurationError) else error.format_message()}") from None
