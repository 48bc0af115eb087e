"""Writes the scenario of `murmuration sim DEVICE`: a real swarm's settings, members and sizes, and a failure.

Training begins with the initial model, and ends when daemons would make their first version. Tickets, votes, pauses
and later versions are not simulated.
"""

import contextlib
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from netsim.scenario.from_swarm import has_common_model
from netsim.scenario.reading import IN_SCENARIOS, entries
from netsim.scenario.scenario_file import Site
from peer.cli.terminal import peer_file_in
from peer.config.changes import differing
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file, settings_of
from peer.config.swarm_file import SwarmFile, read_canonical
from peer.config.toml_text import as_tables, toml_key, toml_value
from peer.control.calls import PEERS, SETTINGS
from peer.control.client import NoDaemonError
from peer.errors import ConfigError
from peer.identity import peer_id_of, public_key_in
from peer.quoting import listed, short_id
from peer.versions.ledger import SavedVersions, read_ledger

SEEDS = [1, 2, 3]
STEP_S = 0.01
ROUNDS = 100  # of a swarm that would never end


class OwnSwarm:
    """The swarm of the device in `folder`. `data` are the values of `--data`. Raises `ConfigError`."""

    def __init__(self, folder: Path, data: Sequence[str]) -> None:
        self._peer = peer_file_in(folder)
        self._genesis = read_swarm_file(self._peer.swarm.file)
        self._swarm, members, self._origin = _swarm_now(self._peer, self._genesis)
        self.name = self._swarm.name
        self._is_endless = not self._swarm.rounds.total and not has_common_model(self._swarm)
        own_id = peer_id_of(public_key_in(self._peer.identity.key))
        members = members or {own_id: Site(name=folder.resolve().name)}
        if own_id in members and self._peer.data.path and self._peer.data.of == 1:
            members[own_id] = replace(members[own_id], path=str(self._peer.data.path))
        names = _short_names(members)
        self._aliases = {alias: names[peer] for peer, site in members.items() for alias in (peer, site.name)}
        self._sites = {names[peer]: replace(members[peer], name=names[peer]) for peer in sorted(members)}
        self._may_add = len(members) == 1  # a founder plans a swarm that has no other member yet
        for text in data:
            self._add_data(text)
        if len(self._sites) < 2:
            raise ConfigError(f"{folder}: knows no other member; start its daemon, or add sites with --data NAME=FILE")

    def _add_data(self, text: str) -> None:
        name, has_name, file = ("", "", text) if Path(text).exists() else text.partition("=")
        path = Path(file or name).expanduser().absolute()
        if not path.exists():
            raise ConfigError(f"--data {text}: there is no file {path}")
        if has_name or not path.is_dir() or path.stem in self._sites:
            files = {name or path.stem: path}
        else:
            files = {one.stem: one for one in entries(path) if one.stem in self._sites}
        if not files:
            raise ConfigError(f"--data {text}: no file in it has the name of a member; write --data NAME=FILE")
        for given, one in files.items():
            site = given if self._may_add else self._member(given, f"--data {text}")
            self._sites[site] = Site(name=site, path=str(one))

    def _member(self, name: str, option: str) -> str:
        found = self._aliases.get(name, name)
        if found not in self._sites:
            raise ConfigError(f"{option}: no member is called {name!r}; they are {listed(sorted(self._sites), 20)}")
        return found

    def scenario(self, fail: Sequence[str], at_round: int) -> str:
        """Return the text of a scenario with all members, and without those in `fail` from `at_round` on."""
        failed = sorted({self._member(name, "--fail") for name in fail})
        if len(failed) == len(self._sites):
            raise ConfigError("--fail: no member would be left; name fewer")
        data = self._peer.data
        settings: dict[str, Any] = {"swarm": str(self._peer.swarm.file), "about": self._about(failed), "seeds": SEEDS}
        for path, (_, value) in differing(self._genesis, self._swarm).items():
            if path != "recipe":
                settings[IN_SCENARIOS.get(path, path)] = False if value is None else value
        if self._is_endless:
            settings["rounds.total"] = ROUNDS
        if data.path:
            settings |= {"data.path": str(data.path), "data.holdout": data.holdout}
        if data.test:
            settings["data.test"] = str(data.test)
        settings |= {"world.step_s": {"name": "constant", "value": STEP_S}, "measure.every_rounds": 10}
        lines = [f"{path} = {toml_value(value)}" for path, value in settings.items()]
        lines += ["peers.sites = [", *(f"    {toml_value(as_tables(site))}," for site in self._sites.values()), "]"]
        lines += ["", '[variants."all members"]']
        if failed:
            crash = {"at_round": at_round, "event": {"name": "crash", "who": {"name": "listed", "peers": failed}}}
            lines += ["", f"[variants.{toml_key(f'without {listed(failed, 3)}')}]", f"timeline = {toml_value([crash])}"]
        return "\n".join(lines) + "\n"

    def _about(self, failed: Sequence[str]) -> str:
        """Return what the results rest on."""
        facts = [f"The {len(self._sites)} sites train from the start, with {self._origin}."]
        drawn = [site for site in self._sites.values() if not site.path]
        if drawn and self._peer.data.path:
            facts.append(
                f"The samples of {listed([site.name for site in drawn])} are drawn from this device's data, so the"
                " results cannot show what their own data adds. Give their files with --data NAME=FILE."
            )
        elif drawn:
            facts.append("Their samples are drawn at random from the task's data.")
        if unknown := [site.name for site in drawn if not site.rows]:
            facts.append(f"The sizes of {listed(unknown)} are unknown, so each gets an equal share.")
        if self._is_endless:
            facts.append(f"The method has no versions, so a run has {ROUNDS} rounds, unless you set rounds.total.")
        if self._swarm.rounds.versions and 2 * len(failed) >= len(self._sites):
            facts.append("The failure leaves no majority, so later versions would be provisional.")
        return " ".join([*facts, "Speeds and latencies are assumed, not measured."])


def _swarm_now(peer: PeerFile, genesis: SwarmFile) -> tuple[SwarmFile, dict[str, Site], str]:
    """Return the settings, the training members by peer id, and the source of both in words."""
    version = SavedVersions.of(peer).newest
    members: dict[str, Site] = {}
    for one in version.contributors if version else ():
        members[one.peer] = Site(name=one.name, rows=one.rows)
    for member, partner in read_ledger(peer.store.folder).partners.sites.items():
        members.setdefault(member, Site(name=partner.name, rows=partner.rows))
    with contextlib.suppress(NoDaemonError):
        for row in PEERS.send(peer).peers:
            known = members.get(row.peer, Site(name=""))
            if row.trains:
                members[row.peer] = Site(name=row.name or known.name, rows=row.samples or known.rows)
        return settings_of(SETTINGS.send(peer).settings, SwarmFile, genesis.name), members, "the current settings"
    if version is not None and version.settings:
        return read_canonical(version.settings), members, f"the settings of {version.title}"
    return genesis, members, "the settings in swarm.toml"


def _short_names(members: Mapping[str, Site]) -> dict[str, str]:
    """Return a distinct name for each member: zurich for zurich@host, if that is enough."""
    choices = {peer: (site.name.partition("@")[0], site.name, short_id(peer), peer) for peer, site in members.items()}
    uses = Counter(name for names in choices.values() for name in set(names))
    return {peer: next(name for name in names if name and uses[name] == 1) for peer, names in choices.items()}
