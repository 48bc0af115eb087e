"""Plans of networks, and the kinds of NAT."""

from pathlib import Path

import pytest

from netsim.namespaces.nat import layout_of
from netsim.namespaces.plan import (
    KINDS,
    HostPlan,
    LinkPlan,
    Plan,
    RouterPlan,
    can_be_direct,
    names,
    pair_plan,
    pairs,
    read_plan,
)
from peer.errors import ConfigError

HOME = 'name = "x"\n[[routers]]\nname = "home"\n[[hosts]]\nname = "a"\nbehind = "home"\n'


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ('name = "x"\nhosts = []\n', "hosts"),
        (HOME + 'bahind = "home"\n', "hosts[0].bahind"),
        (HOME + "link = { delay_ms = -1 }\n", "hosts[0].link.delay_ms"),
        (HOME + '[[hosts]]\nname = "home"\n', "'home' is taken"),
        (HOME + '[[hosts]]\nname = "internet"\n', "'internet' is taken"),
        (HOME + '[[hosts]]\nname = "b"\nbehind = "hame"\n', "hosts[1].behind: there is no router 'hame'"),
        (HOME.replace('name = "home"', 'name = "home"\nbehind = "home"'), "routers[0].behind: more than 4 routers"),
        (HOME.replace('name = "home"', 'name = "home"\nnat = "cone"'), "routers[0].nat"),
        (HOME + '[[routers]]\nname = "in"\nbehind = "home"\nnat = "none"\n', "routers[1].nat: a router without NAT"),
        (
            HOME + 'forwarded = true\n[[hosts]]\nname = "b"\nbehind = "home"\nforwarded = true\n',
            "hosts[1].forwarded: 'home'",
        ),
    ],
)
def test_what_is_wrong_is_one_line_with_the_path(tmp_path: Path, text: str, complaint: str) -> None:
    path = tmp_path / "plan.toml"
    path.write_text(text)
    with pytest.raises(ConfigError) as refusal:
        read_plan(path)
    said = str(refusal.value)
    assert said.startswith(str(path))
    assert complaint in said
    assert "\n" not in said


def test_unknown_plan_names_those_that_there_are() -> None:
    with pytest.raises(ConfigError, match="homes"):
        read_plan("no-such-plan")


@pytest.mark.parametrize("name", names())
def test_plans_that_come_along_are_called_as_their_file(name: str) -> None:
    assert read_plan(name).name == name


def test_no_two_interfaces_of_a_network_share_an_address() -> None:
    layout = layout_of(read_plan("neighbourhood"))
    for above in {line.above for line in layout.lines.values()}:
        lines = [line for line in layout.lines.values() if line.above == above]
        taken = [line.first.ip for line in lines] + [line.gateway for line in lines]
        changed = [line.lease(7).ip for line in lines]
        assert len(set(taken)) == (len(lines) * 2 if above == "internet" else len(lines) + 1)
        assert not set(changed) & set(taken)


def test_public_places_are_in_networks_of_their_own_and_look_public() -> None:
    lines = [line for line in layout_of(read_plan("neighbourhood")).lines.values() if line.above == "internet"]
    assert all(line.first.ip.is_global for line in lines)
    assert len({line.first.exploded.split(".")[1] for line in lines}) == len(lines), "no two share even a /16"


def test_leases_run_out_before_addresses_do() -> None:
    line = layout_of(read_plan("homes")).lines["home-a"]
    assert line.lease(150).ip in line.first.network
    with pytest.raises(ValueError, match="at most 150"):
        line.lease(151)


def test_routers_above_are_the_nearest_first() -> None:
    plan = Plan(
        name="x",
        routers=(RouterPlan(name="isp"), RouterPlan(name="home", behind="isp")),
        hosts=(HostPlan(name="a", behind="home"), HostPlan(name="b")),
    )
    assert [router.name for router in plan.routers_above("a")] == ["home", "isp"]
    assert plan.routers_above("b") == ()
    assert layout_of(plan).outside("a", plan) == "isp"
    assert layout_of(plan).outside("b", plan) == "b"


def test_only_what_the_kernel_cannot_do_is_a_process() -> None:
    assert not LinkPlan(rate_mbit_s=5).is_cable
    assert LinkPlan(loss=0.1).is_cable
    assert LinkPlan(adjustable=True).is_cable


def test_every_pair_is_there_once_and_with_itself() -> None:
    assert len(pairs()) == len(KINDS) * (len(KINDS) + 1) // 2
    assert ("symmetric", "symmetric") in pairs()


def test_only_symmetric_nats_need_a_relay_and_only_with_who_lets_no_strangers_in() -> None:
    relayed = {pair for pair in pairs() if not can_be_direct(*pair)}
    strict = {"restricted", "shifted", "firewall", "double", "symmetric"}
    assert {frozenset(pair) for pair in relayed} == {frozenset(("symmetric", other)) for other in strict}


@pytest.mark.parametrize(("one", "other"), pairs())
def test_networks_of_pairs_are_valid_and_delay_only_the_way_to_the_internet(one: str, other: str) -> None:
    link = LinkPlan(delay_ms=20)
    plan = pair_plan(one, other, link, num_relays=2)
    assert [host.name for host in plan.hosts] == ["relay", "relay2", "a", "b"]
    for host, kind in (("a", one), ("b", other)):
        routers = plan.routers_above(host)
        assert [router.nat for router in reversed(routers)] == [router.nat for router in KINDS[kind].routers]
    for place in plan.places:
        assert (place.link == link) == (place.behind == "internet")
