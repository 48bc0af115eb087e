"""Real daemons behind real NATs: they find each other through a public one, go direct, and live through what befalls
networks. The whole matrix is `python -m benchmarks.nat_matrix`.
"""

import contextlib
import sys
from collections.abc import Iterator

import pytest

from benchmarks.nat_matrix import HIDDEN, measure_pair
from netsim.local_swarm import LocalDaemon
from netsim.namespaces.daemons import Pair, create_pair, pair_swarm
from netsim.namespaces.plan import RELAY, LinkPlan, can_be_direct, pairs
from peer.config.net_settings import NetSettings
from tests.system.namespaces.conftest import skip_without_lab
from tests.waiting import OTHERS_GUARD_S as GUARD_S

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

LINK = LinkPlan(delay_ms=10)
NET = NetSettings(profile="local", keepalive_s=2.0)  # what died is noticed within 6 s


@contextlib.contextmanager
def logs_on_failure(pair: Pair) -> Iterator[None]:
    """Print the status and the log of each daemon if the test fails, because their folders end with the pair."""
    try:
        yield
    except BaseException:
        for host, daemon in pair.swarm.daemons.items():
            if daemon.num_starts:
                status, log = daemon.status(), daemon.log_path.read_text()
                sys.stdout.write(f"--- status of {host}\n{status}\n--- log of {host}\n{log}")
        raise


@contextlib.contextmanager
def running(one: str, other: str, *, num_relays: int = 1, hidden: int = 8) -> Iterator[Pair]:
    """A pair that exchanges models."""
    skip_without_lab()
    swarm = pair_swarm(hidden=hidden)
    with create_pair(one, other, swarm, LINK, num_relays=num_relays, net=NET) as pair, logs_on_failure(pair):
        pair.start()
        pair.exchange(1)
        yield pair
        for daemon in pair.swarm.daemons.values():
            assert "Traceback" not in daemon.log_path.read_text()


@pytest.mark.parametrize(
    ("one", "other"),
    [pair if pair == ("symmetric", "symmetric") else pytest.param(*pair, marks=pytest.mark.slow) for pair in pairs()],
)
def test_pair_is_as_direct_as_theory_allows_and_models_go_past_the_relay(one: str, other: str) -> None:
    skip_without_lab()
    with create_pair(one, other, pair_swarm(hidden=HIDDEN), LINK) as pair, logs_on_failure(pair):
        result = measure_pair(pair, one, other)
        assert result.error == ""
        assert result.path == ("direct" if can_be_direct(one, other) else "relayed")
        assert result.is_as_good_as_possible
        assert result.avoids_the_relay


@pytest.mark.slow
def test_models_go_past_the_relay_until_the_direct_path_is_cut() -> None:
    with running("restricted", "double", hidden=HIDDEN) as pair:
        network = pair.network
        pair.wait_for_path("direct", GUARD_S)
        pair.exchange(1, GUARD_S)  # transfers that began on the relay end there
        network.forget_flows()
        pair.exchange(2, GUARD_S)
        relayed = network.bytes_between("a", RELAY) + network.bytes_between("b", RELAY)
        assert relayed < 0.1 * network.bytes_between("a", "b")
        network.part("a", "b")
        pair.wait_for_path("relayed", GUARD_S)
        pair.exchange(2, GUARD_S)


@pytest.mark.slow
def test_direct_path_comes_back_when_the_way_is_free_again() -> None:
    with running("full-cone", "restricted") as pair:
        pair.wait_for_path("direct", GUARD_S)
        pair.network.part("a", "b")
        pair.wait_for_path("relayed", GUARD_S)
        pair.network.rejoin("a", "b")
        pair.wait_for_path("direct", 5 * GUARD_S)


@pytest.mark.slow
def test_models_move_from_quic_to_tcp_when_that_gets_through() -> None:
    skip_without_lab()
    with create_pair("restricted", "restricted", pair_swarm(), LINK, net=NET) as pair:
        pair.network.part("a", "b", ["tcp"])
        pair.start()
        pair.wait_for_path("quic", GUARD_S)
        pair.exchange(1)
        pair.network.rejoin("a", "b", ["tcp"])
        pair.wait_for_path("direct", 2 * GUARD_S)
        pair.exchange(2)
        assert pair.first(["link_moved"], path="direct") is not None
        assert pair.first(["link_down"]) is None


@pytest.mark.slow
def test_network_that_was_away_for_longer_than_links_wait() -> None:
    with running("restricted", "symmetric") as pair:
        pair.network.cut("r-b")
        pair.swarm.wait_for(lambda: has_no_links(pair.b), "all links are given up", GUARD_S)
        pair.network.mend("r-b")
        pair.exchange(2, GUARD_S)


@pytest.mark.slow
def test_new_lease_of_a_router() -> None:
    """The address that others knew is gone; the new one is published, and models go on."""
    with running("restricted", "full-cone") as pair:
        pair.wait_for_path("direct", GUARD_S)
        old = pair.network.outside("b")
        new = pair.network.renumber("r-b")
        pair.swarm.wait_for(lambda: publishes(pair.b, new) and not publishes(pair.b, old), "new address", GUARD_S)
        pair.exchange(2, GUARD_S)


@pytest.mark.slow
def test_new_lease_of_a_public_device() -> None:
    with running("public", "restricted") as pair:
        old = pair.network.address("a")
        new = pair.network.renumber("a")
        pair.swarm.wait_for(lambda: publishes(pair.a, new) and not publishes(pair.a, old), "new address", GUARD_S)
        pair.exchange(2, GUARD_S)


@pytest.mark.slow
def test_router_that_forgot_all_connections() -> None:
    with running("restricted", "shifted") as pair:
        pair.network.restart("r-a")
        pair.network.restart("r-b")
        pair.exchange(2, GUARD_S)
        pair.wait_for_path("direct", 5 * GUARD_S)


@pytest.mark.slow
def test_relay_is_killed_and_the_other_one_takes_over() -> None:
    with running("symmetric", "restricted", num_relays=2) as pair:
        pair.relays[0].kill()
        pair.relays[0].num_starts = 0  # it is meant to be gone
        pair.swarm.wait_for(
            lambda: reserved_at(pair.b) == {pair.relays[1].peer_id}, "the dead relay is dropped", GUARD_S
        )
        pair.exchange(2, GUARD_S)
        assert pair.paths() == {"relayed"}


def has_no_links(daemon: LocalDaemon) -> bool:
    status = daemon.status()
    return status is not None and status.num_links == 0


def publishes(daemon: LocalDaemon, host: str) -> bool:
    status = daemon.status()
    return status is not None and any(address.startswith(f"/ip4/{host}/") for address in status.addresses)


def reserved_at(daemon: LocalDaemon) -> set[str]:
    status = daemon.status()
    return set(status.reach.relays) if status is not None and status.reach is not None else set()
