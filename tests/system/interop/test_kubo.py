"""Homes without a public address connect through kubo nodes, by the commands that users type.

Skipped, with the reason, without root or kubo. `pytest -s -m "slow or not slow"` prints its measurements.
"""
# ruff: noqa: T201

import time
from pathlib import Path

import pytest

from netsim.namespaces.daemons import num, when
from peer.cli.main import EXIT_FAILED
from tests.system.interop.kubo import NODES, homes_with, why_not
from tests.wording import mentions

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

HEART = Path(__file__).parents[3] / "examples" / "heart"
HOSPITALS = ("cleveland", "budapest", "zurich", "long-beach")
LARGE_MODEL = ("--param", "hidden=1024")  # 300 kB, more than a circuit carries
WITHOUT_REST = (
    "--set",
    "rounds.total=9999",
    "--set",
    "rounds.interval_s=2",
)  # a version would end the exchanges
PUNCH_BYTES = 16_000  # per circuit: handshakes, identify and the messages of a punch


@pytest.fixture(autouse=True)
def _needs_kubo() -> None:
    if reason := why_not():
        pytest.skip(reason)


def test_a_ticket_works_from_home_to_home() -> None:
    with homes_with({"anna": "port-restricted", "ben": "port-restricted"}) as homes:
        homes.found("anna", *LARGE_MODEL)
        ticket, began = homes.ticket("anna"), time.time()
        assert "connecting through the public network" in homes.join("ben", ticket)
        ben = homes.start("ben")
        homes.wait_for_models("anna", "ben")
        took_s, (num_circuits, num_bytes) = time.time() - began, homes.relayed()
        assert all(path in ("direct", "quic") for host in ("anna", "ben") for path in homes.paths(host))
        assert 0 < num_bytes < num_circuits * PUNCH_BYTES
        assert homes.network.bytes_between("anna", "ben") > 600_000
        assert "p2p-circuit" not in "".join(ben.status().addresses), "members without consent would dial the relay"
        public = sum(homes.network.bytes_between("ben", node) for node in NODES)
        print(
            f"join to models {took_s:.1f} s; start to link {when(ben, 'link_up') - when(ben, 'daemon_started'):.1f} s"
        )
        print(f"{num_circuits} circuits of {num_bytes} bytes in all; ben and all public nodes: {public} bytes")


@pytest.mark.slow
def test_strict_routers_get_the_cause_and_a_small_server_connects_them() -> None:
    with homes_with({"anna": "symmetric", "ben": "symmetric"}) as homes:
        anna = homes.found("anna", *LARGE_MODEL)
        ticket = homes.ticket("anna", "--uses", "2")
        assert "because both routers are strict" in homes.join("ben", ticket, code=EXIT_FAILED)

        homes.join("server", ticket, "--no-train")
        homes.start("server")
        homes.wait_for(lambda: homes.reach("anna").public_network == "idle", "anna uses the server")
        homes.join("ben", ticket)  # the ticket is older than the server, which may not admit devices
        ben = homes.start("ben")
        homes.wait_for_models("anna", "ben")
        assert homes.paths("ben") == ["relayed"]

        homes.daemons.pop("server").cut_power()
        began, (circuits_before, bytes_before) = time.monotonic(), homes.relayed()
        homes.wait_for(lambda: homes.reach("ben").no_direct_path == ("anna",), "the message")
        received = num(anna, "models_received"), num(ben, "models_received")
        for command, code in (("status", 0), ("doctor", 1)):
            said = " ".join(homes.run("ben", command, homes.place("ben"), code=code).split())
            assert mentions(said, "No direct connection to anna … strict. No models")
            assert "murmuration join TICKET --no-train" in said
            print(said)
        homes.wait_for(lambda: time.monotonic() > began + 300, "five minutes")
        num_circuits, num_bytes = homes.relayed()
        num_circuits, num_bytes = num_circuits - circuits_before, num_bytes - bytes_before
        print(f"in five minutes: {num_circuits} circuits of {num_bytes} bytes in all")
        assert 1 <= num_circuits <= 3
        assert num_bytes < num_circuits * PUNCH_BYTES
        assert (num(anna, "models_received"), num(ben, "models_received")) == received
        assert homes.reach("anna").no_direct_path == ("ben",)

        homes.start("server")
        homes.wait_for_models("anna", "ben")
        assert not homes.reach("ben").no_direct_path


@pytest.mark.slow
def test_six_homes_train_with_one_ticket_and_one_of_them_moves() -> None:
    nats = ("port-restricted", "port-restricted", "shifted", "port-restricted", "shifted", "port-restricted")
    hosts = [f"home{number}" for number in range(6)]
    data = {host: ("--data", str(HEART / f"{HOSPITALS[number % 4]}.csv")) for number, host in enumerate(hosts)}
    first, last = hosts[0], hosts[-1]

    def all_are_linked() -> bool:
        statuses = [homes.daemons[host].status() for host in hosts]
        return all(one and one.num_members == 6 for one in statuses) and all(all(homes.paths(one)) for one in hosts)

    with homes_with(dict(zip(hosts, nats, strict=True))) as homes:
        homes.found(first, *data[first], "--test", str(HEART / "test.csv"), *WITHOUT_REST)
        ticket = homes.ticket(first, "--uses", "5")
        for host in hosts[1:]:
            homes.join(host, ticket, *data[host])
            homes.start(host)
        homes.wait_for(all_are_linked, "six members")
        homes.wait_for_models(*hosts)

        homes.network.cut(f"{last}-r")
        homes.wait_for(lambda: not homes.daemons[last].status().num_links, "the links end")
        homes.network.renumber(f"{last}-r")
        homes.network.mend(f"{last}-r")
        began = time.monotonic()
        homes.wait_for(lambda: homes.daemons[last].status().num_links, "a link from the new address")
        print(f"reconnected after {time.monotonic() - began:.0f} s")
        homes.wait_for(all_are_linked, "six members again")
        homes.wait_for_models(*hosts)
        assert not any(homes.reach(host).is_relay for host in hosts), "no member is public"
        num_circuits, num_bytes = homes.relayed()
        assert num_bytes < num_circuits * PUNCH_BYTES
        print(f"{num_circuits} circuits of {num_bytes} bytes; accuracy {homes.daemons[last].status().accuracy_mixed}")
