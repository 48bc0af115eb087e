"""The supervisor behind real NATs: what it finds out, and what it publishes, with two public peers to ask.

Needs root and network namespaces; skipped with the reason elsewhere. One network and one village for all tests.
"""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, Plan, RouterPlan
from netsim.namespaces.spaces import why_not
from peer.identity import Identity
from tests.net.nat.reachability.village import Villager
from tests.waiting import OTHERS_GUARD_S as GUARD_S

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.processes
PLAN = Plan(
    name="reachability",
    routers=(
        RouterPlan(name="strict"),
        RouterPlan(name="cone", nat="full-cone"),
        RouterPlan(name="sym", nat="symmetric"),
        RouterPlan(name="wall", nat="none"),
    ),
    hosts=(
        HostPlan(name="one"),
        HostPlan(name="two"),
        HostPlan(name="in-strict", behind="strict"),
        HostPlan(name="in-cone", behind="cone"),
        HostPlan(name="in-sym", behind="sym"),
        HostPlan(name="in-wall", behind="wall"),
    ),
)
LISTEN = ("/ip4/0.0.0.0/tcp/4001", "/ip4/0.0.0.0/udp/4001/quic-v1")
PUBLIC = ("one", "two")


class Village:
    """A running village, and the newest that each of its peers has told."""

    def __init__(self, network: LabNetwork) -> None:
        self.network = network
        self.ids = {host.name: Identity(bytes(31) + bytes([n])).peer_id for n, host in enumerate(PLAN.hosts, start=1)}
        self._told: dict[str, dict[str, Any]] = {}
        self._changed = threading.Condition()
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.net.nat.reachability.village"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=ROOT,
        )
        assert self._process.stdin is not None
        self._process.stdin.write(msgspec.json.encode(self._villagers()) + b"\n")
        self._process.stdin.flush()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _villagers(self) -> list[Villager]:
        relays = {name: f"/ip4/{self.network.address(name)}/tcp/4001/p2p/{self.ids[name]}" for name in PUBLIC}
        return [
            Villager(
                name=host.name,
                space=self.network.space(host.name).name,
                seed=number,
                listen=LISTEN,
                dial=tuple(address for name, address in relays.items() if name != host.name),
                relays=tuple(relays.values()),
            )
            for number, host in enumerate(PLAN.hosts, start=1)
        ]

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            told = json.loads(line)
            with self._changed:
                self._told[told["name"]] = told
                self._changed.notify_all()

    def when(self, name: str, *, first: str = "", **facts: object) -> dict[str, Any]:
        """Wait until a peer tells this, and publishes `first` before others; returns all that it tells then."""
        deadline = time.monotonic() + GUARD_S
        with self._changed:
            while True:
                told = self._told.get(name, {})
                is_first = bool(told) and first in told["addresses"][0]
                if is_first and all(told[fact] == value for fact, value in facts.items()):
                    return told
                left_s = deadline - time.monotonic()
                assert left_s > 0, f"{name} is not {facts} {first}, it says {told}"
                self._changed.wait(left_s)

    def end(self) -> int:
        assert self._process.stdin is not None
        self._process.stdin.close()
        code = self._process.wait(GUARD_S)
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()
        return code


@pytest.fixture(scope="module")
def village() -> Iterator[Village]:
    if reason := why_not():
        pytest.skip(reason)
    with lab(PLAN) as network:
        village = Village(network)
        try:
            yield village
        finally:
            code = village.end()
    assert code == 0


def test_a_public_peer_finds_that_out_and_relays(village: Village) -> None:
    told = village.when("one", verdict="public", nat="none", is_relay=True)
    assert told["addresses"][0] == f"/ip4/{village.network.address('one')}/tcp/4001/p2p/{village.ids['one']}"
    assert not any("p2p-circuit" in address for address in told["addresses"])


def test_behind_a_full_cone_it_is_public_at_the_mapped_address(village: Village) -> None:
    told = village.when("in-cone", verdict="public", nat="endpoint_independent")
    outside = village.network.outside("in-cone")
    assert told["addresses"][0].startswith(f"/ip4/{outside}/tcp/4001/")


def test_behind_a_strict_router_it_is_private_and_reached_through_two_relays(village: Village) -> None:
    told = village.when("in-strict", verdict="private", nat="endpoint_independent", is_likely=False)
    assert f"/ip4/{village.network.outside('in-strict')}/tcp/4001" in told["observed"]
    told = village.when("in-strict", num_relays_known=2, relays=told["relays"])
    assert sorted(told["relays"]) == sorted(village.ids[name] for name in PUBLIC)
    assert any(address.endswith(f"/p2p-circuit/p2p/{village.ids['in-strict']}") for address in told["addresses"])
    assert not told["is_relay"]


def test_the_quic_socket_is_seen_although_all_connections_are_tcp(village: Village) -> None:
    outside = village.network.outside("in-strict")
    seen = [f"/ip4/{outside}/tcp/4001", f"/ip4/{outside}/udp/4001/quic-v1"]
    assert village.when("in-strict", observed=seen)


def test_a_symmetric_router_is_told_from_two_ports(village: Village) -> None:
    told = village.when("in-sym", verdict="private", nat="symmetric")
    outside = village.network.outside("in-sym")
    assert not any(f"/{outside}/" in address for address in told["addresses"])


def test_behind_a_firewall_there_is_no_nat_and_nobody_comes_in(village: Village) -> None:
    told = village.when("in-wall", verdict="private", nat="none", is_likely=False)
    assert not told["is_relay"]


def test_a_new_lease_is_noticed_and_the_address_published(village: Village) -> None:
    before = village.when("two", verdict="public")["addresses"][0]
    new = village.network.renumber("two")
    assert new not in before
    told = village.when("two", first=f"/ip4/{new}/tcp/4001/p2p/{village.ids['two']}", verdict="public")
    assert not any(before.split("/")[2] in address.split("/") for address in told["addresses"])


def test_nobody_was_blamed(village: Village) -> None:
    for host in PLAN.hosts:
        assert village.when(host.name)["faults"] == {}
