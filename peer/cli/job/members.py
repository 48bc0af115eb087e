"""Chooses the sites of a new job among the members."""

from collections.abc import Sequence

import click

from peer.cli.job.site import Site
from peer.core.jobs.posts import Mode
from peer.errors import ConfigError
from peer.jobs.records import JobRecord
from peer.quoting import escape_unprintable, listed, short_id
from peer.status.jobs import SiteList, SiteRow


def chosen_sites(members: SiteList, chosen: Sequence[str], mode: Mode, *, needs_data: bool) -> list[SiteRow]:
    """Return the sites that `--sites` names, or else all that can run the job. Raises `ConfigError`."""

    def has_trainer(member: SiteRow) -> bool:
        return member.trains or (member.only_measures and mode != "alone")

    def can_run(member: SiteRow) -> bool:
        return has_trainer(member) and (member.has_data or not needs_data)

    if words := [word.strip() for text in chosen for word in text.split(",") if word.strip()]:
        sites = list({one.peer: one for one in (_member_named(members, word) for word in words)}.values())
        if unable := [one.name for one in sites if not can_run(one)]:
            raise ConfigError(escape_unprintable(f"--sites: {listed(unable)} has reported no trainer with data"))
        if mode != "measure" and all(one.only_measures for one in sites):
            raise ConfigError("--sites: these sites only measure; add one that trains, or use --measure")
        return sites
    sites = list(filter(can_run, members.sites))
    if not any(one.trains or mode == "measure" for one in sites):
        raise ConfigError("no member trains with data yet; `murmuration invite` prints a ticket for a site")
    if left_out := [one.name for one in members.sites if not can_run(one) and (has_trainer(one) or not one.is_known)]:
        _note(f"The job leaves out {listed(left_out)}, which has reported no data.")
    return sites


def _member_named(members: SiteList, word: str) -> SiteRow:
    """A site can be named without its host, or by its peer id."""
    exact = [one for one in members.sites if word in (one.peer, short_id(one.peer), one.name)]
    found = exact or [one for one in members.sites if one.name.partition("@")[0] == word]
    if len(found) == 1:
        return found[0]
    known = ", ".join(f"{one.name} ({short_id(one.peer)})" for one in found or members.sites)
    cause = "several members have this name; use the id of one" if found else "no member has this name; the members are"
    raise ConfigError(escape_unprintable(f"--sites {word}: {cause}: {known}"))


def heirs_among(sites: Sequence[SiteRow], site: Site, origin: JobRecord, *, are_named: bool) -> list[SiteRow]:
    """Return the sites that may get the model of the job `origin`. Raises `ConfigError` for another one that trains.

    A site that only measures may have joined after that job. It gets the model only if the founder names it.
    """
    job = site.folders.job(origin.row.id)
    others = [one for one in sites if job is None or one.peer not in job.audience]
    if trainers := [one.name for one in others if not one.only_measures]:
        raise ConfigError(
            escape_unprintable(
                f"--from {origin.row.name}: {listed(trainers)} had no part in that job, and must not get its model; "
                "choose the sites with --sites"
            )
        )
    if are_named or not others:
        return list(sites)
    names = listed([one.name for one in others])
    _note(f"The job leaves out {names}, which had no part in {origin.row.name}. To send that model there, use --sites.")
    return [one for one in sites if one not in others]


def _note(text: str) -> None:
    click.echo(escape_unprintable(f"note    {text}"), err=True)
