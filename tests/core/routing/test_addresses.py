"""Endpoints, scopes, and the limits on dials."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.core.routing.addresses import (
    Endpoint,
    address_group,
    endpoint_of,
    oldest_in_largest_group,
    scope_of,
    subnet_of,
)
from peer.core.routing.rate_limits import DialQuota, DialRates


@pytest.mark.parametrize(
    ("address", "endpoint"),
    [
        ("/ip4/192.0.2.1/tcp/4001", Endpoint("tcp", "192.0.2.1", 4001)),
        ("/ip4/192.0.2.1/tcp/4001/p2p/12D3Koo", Endpoint("tcp", "192.0.2.1", 4001)),
        ("/ip4/192.0.2.1/udp/4001/quic-v1", Endpoint("udp", "192.0.2.1", 4001)),
        ("/ip6/2001:DB8::0:1/tcp/1", Endpoint("tcp", "2001:db8::1", 1)),
        ("/ip4/192.0.2.1/udp/4001", None),
        ("/ip4/192.0.2.1/udp/4001/quic", None),
        ("/dns4/example.org/tcp/4001", None),
        ("/ip4/192.0.2.1/tcp/4001/p2p/relay/p2p-circuit/p2p/12D3Koo", None),
        ("/ip4/192.0.2.1/tcp/4001/ws", None),
        ("/ip4/2001:db8::1/tcp/1", None),
        ("/ip4/192.0.2.1/tcp/65536", None),
        ("/ip4/192.0.2.1/tcp/٤٠٠١", None),
        ("/ip4/192.0.2.1/tcp/-1", None),
        ("/ip4/192.0.2.256/tcp/1", None),
        ("/memory/a", None),
        ("", None),
    ],
)
def test_only_plain_tcp_and_quic_are_endpoints(address: str, endpoint: Endpoint | None) -> None:
    assert endpoint_of(address) == endpoint


@given(st.ip_addresses(), st.integers(0, 65_535), st.sampled_from(["tcp", "udp"]))
def test_an_endpoint_is_read_as_it_was_written(ip: object, port: int, net: str) -> None:
    endpoint = Endpoint(net, str(ip), port)  # type: ignore[arg-type]  # one of the two
    if "%" not in str(ip):
        assert endpoint_of(endpoint.address) == endpoint


@given(st.text(max_size=60))
def test_nonsense_is_no_endpoint_and_no_error(text: str) -> None:
    endpoint_of(text)
    scope_of(text)


@pytest.mark.parametrize(
    ("ip", "scope"),
    [
        ("127.0.0.1", "loopback"),
        ("::1", "loopback"),
        ("169.254.1.1", "link_local"),
        ("fe80::1%eth0", "link_local"),
        ("10.1.2.3", "private"),
        ("172.31.255.255", "private"),
        ("172.32.0.0", "public"),
        ("192.168.1.10", "private"),
        ("100.64.0.1", "private"),
        ("100.128.0.1", "public"),
        ("fd00::1", "private"),
        ("::ffff:10.0.0.1", "private"),
        ("25.1.0.2", "public"),
        ("203.0.113.5", "public"),
        ("2a00::1", "public"),
        ("0.0.0.0", "unusable"),
        ("::", "unusable"),
        ("224.0.0.1", "unusable"),
        ("255.255.255.255", "unusable"),
        ("router.lan", "unusable"),
    ],
)
def test_scopes(ip: str, scope: str) -> None:
    assert scope_of(ip) == scope


def test_subnets_are_what_counts_as_one_voice() -> None:
    assert subnet_of("192.0.2.7") == subnet_of("192.0.2.200") != subnet_of("192.0.3.7")
    assert subnet_of("2001:db8:1:2::1") == subnet_of("2001:db8:1:ffff::9") != subnet_of("2001:db8:2::1")
    assert subnet_of("::ffff:192.0.2.7") == subnet_of("192.0.2.9")


# The limits on dials.

RATES = DialRates(per_s=10.0, burst=20.0, per_place_per_s=1.0, per_place_burst=5.0, max_wait_s=2.0)


def allowed(quota: DialQuota, ip: str | None, now: float, tries: int) -> int:
    return sum(quota.take(ip, now) is not None for _ in range(tries))


def test_one_subnet_gets_its_burst_and_then_its_rate() -> None:
    quota = DialQuota(RATES)
    assert sum(allowed(quota, f"25.0.0.{i}", 0.0, 1) for i in range(50)) == 5
    assert allowed(quota, "25.0.1.1", 0.0, 1) == 1, "others are not touched"
    assert allowed(quota, "25.0.0.1", 3.0, 50) == 3


def test_all_dials_together_wait_for_their_turn_and_a_long_queue_is_refused() -> None:
    quota = DialQuota(RATES)
    waits = [quota.take(f"25.0.{i}.1", 100.0) for i in range(100)]
    assert [wait for wait in waits if wait is not None and wait <= 1e-9] == [0.0] * 20
    assert sum(wait is not None for wait in waits) == 40, "what can leave within two seconds"
    assert max(wait for wait in waits if wait is not None) <= 2.0
    assert quota.take("25.0.200.1", 102.0) is not None


def test_names_share_one_place_and_loopback_is_none() -> None:
    quota = DialQuota(RATES)
    assert allowed(quota, None, 0.0, 10) == 5
    assert allowed(quota, "127.0.0.1", 0.0, 10) == 10


@given(st.lists(st.tuples(st.integers(0, 400), st.floats(0.0, 0.2)), max_size=300))
def test_the_table_is_bounded_and_no_rate_is_exceeded(steps: list[tuple[int, float]]) -> None:
    quota = DialQuota(RATES)
    now, leaving = 0.0, []
    for number, pause_s in steps:
        now += pause_s
        wait_s = quota.take(f"25.0.{number % 256}.{number // 256}", now)
        if wait_s is not None:
            leaving.append(now + wait_s)
        assert len(quota) <= RATES.burst + RATES.per_s * (RATES.per_place_burst / RATES.per_place_per_s + 3)
    for first in leaving:
        within = sum(first <= at < first + 1.0 for at in leaving)
        assert within <= RATES.burst + RATES.per_s + 1


def test_places() -> None:
    assert address_group("25.1.2.3") == address_group("25.1.2.200") != address_group("25.1.3.3")
    assert address_group("2600:1:2:3::1") == address_group("2600:1:2:4::1") != address_group("2600:1:3::1")
    assert address_group("::ffff:25.1.2.3") == address_group("25.1.2.4")
    assert address_group("192.168.1.2") != address_group("192.168.1.3")
    assert address_group("127.0.0.1") is address_group("::1") is None
    assert address_group("12D3KooWrelay") == "12D3KooWrelay"


def test_who_goes_is_the_first_of_the_largest_crowd() -> None:
    assert oldest_in_largest_group({1: "25.1.1.1", 2: "25.9.9.1", 3: "25.9.9.2"}) == 2
    assert oldest_in_largest_group({1: "25.1.1.1", 2: "25.9.9.1"}) == 1
    assert oldest_in_largest_group({1: "127.0.0.1", 2: "127.0.0.1"}) == 1
