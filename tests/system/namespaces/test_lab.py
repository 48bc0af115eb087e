"""What befalls a lab: cuts, partitions, new leases, restarts; and that nothing of it is left behind."""

import os
import subprocess
import sys
import time

import msgspec
import pytest

from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, LinkPlan, Plan, RouterPlan, names, read_plan
from netsim.namespaces.spaces import FOLDER, LabError, Namespace, leftovers, new_run
from tests.system.namespaces.conftest import HANG_S, hears, skip_without_lab, udp
from tests.waiting import OTHERS_GUARD_S

SMALL = Plan(name="small", hosts=(HostPlan(name="one"), HostPlan(name="two")))


def talks(network: LabNetwork, one: str, other: str, *, is_due: bool = True) -> bool:
    """Whether a datagram from one host reaches another one; `other` is public or on the same LAN."""
    with udp(network, one) as sender, udp(network, other) as receiver:
        sender.sendto(b"hello", (network.address(other), receiver.getsockname()[1]))
        return hears(receiver, b"hello", is_due=is_due)


def test_cut_place_reaches_nobody_until_mended(kinds: LabNetwork) -> None:
    for place, host in (("strict", "in-strict"), ("in-strict", "in-strict"), ("isp", "in-inner")):
        kinds.cut(place)
        assert not talks(kinds, host, "one", is_due=False)
        kinds.mend(place)
        assert talks(kinds, host, "one")


def test_cut_and_partition_hold_both_ways(kinds: LabNetwork) -> None:
    for sever, restore in (
        (lambda: kinds.cut("two"), lambda: kinds.mend("two")),
        (lambda: kinds.part("one", "two"), lambda: kinds.rejoin("one", "two")),
    ):
        sever()
        assert not talks(kinds, "one", "two", is_due=False)
        assert not talks(kinds, "two", "one", is_due=False)
        restore()
        assert talks(kinds, "one", "two")
        assert talks(kinds, "two", "one")
    kinds.cut("served")
    assert not talks(kinds, "served", "in-strict", is_due=False)
    assert not talks(kinds, "in-strict", "served", is_due=False)
    kinds.mend("served")
    assert any(talks(kinds, "in-strict", "served", is_due=False) for _ in range(100)), "ARP asks again after a second"


def test_lan_goes_on_while_the_router_is_cut_off(kinds: LabNetwork) -> None:
    kinds.cut("strict")
    assert talks(kinds, "in-strict", "served")
    kinds.mend("strict")


def test_partition_parts_two_places_and_no_others(kinds: LabNetwork) -> None:
    kinds.part("in-strict", "one")
    assert not talks(kinds, "in-strict", "one", is_due=False)
    assert talks(kinds, "in-strict", "two")
    assert talks(kinds, "in-cone", "one")
    kinds.rejoin("in-strict", "one")
    assert talks(kinds, "in-strict", "one")
    kinds.part("in-strict", "one", ["tcp"])
    assert talks(kinds, "in-strict", "one"), "by UDP"
    kinds.rejoin("in-strict", "one", ["tcp"])


def test_new_lease_changes_the_address_that_others_see(kinds: LabNetwork) -> None:
    for place in ("cone", "isp", "wall", "two"):
        old = kinds.address(place)
        new = kinds.renumber(place)
        assert new not in (old, "")
        assert kinds.address(place) == new
    for host, router in (("in-cone", "cone"), ("in-inner", "isp")):
        with udp(kinds, host) as sender, udp(kinds, "two") as observer:
            sender.sendto(b"hello", (kinds.address("two"), observer.getsockname()[1]))
            assert observer.recvfrom(100)[1][0] == kinds.address(router) == kinds.outside(host)
    assert talks(kinds, "in-wall", "two")


def test_new_lease_of_a_device_inside_keeps_it_reachable_through_its_shifted_port(kinds: LabNetwork) -> None:
    assert kinds.renumber("in-shift") == kinds.address("in-shift") != "192.168.1.10"
    with udp(kinds, "in-shift", 4001) as sender, udp(kinds, "one") as observer:
        sender.sendto(b"hello", (kinds.address("one"), observer.getsockname()[1]))
        outside = observer.recvfrom(100)[1]
        observer.sendto(b"answer", outside)
        assert hears(sender, b"answer")
    assert outside == (kinds.address("shift"), 26_000)


def test_restarted_router_has_forgotten_whom_it_let_in(kinds: LabNetwork) -> None:
    with udp(kinds, "in-strict", 4001) as device, udp(kinds, "one") as observer:
        device.sendto(b"hello", (kinds.address("one"), observer.getsockname()[1]))
        outside = observer.recvfrom(100)[1]
        observer.sendto(b"before", outside)
        assert hears(device, b"before")
        kinds.restart("strict")
        with udp(kinds, "served", 4001):
            observer.sendto(b"after", outside)
            assert not hears(device, b"after", is_due=False)
    with pytest.raises(LabError, match="not a router"):
        kinds.restart("one")


def test_flows_are_counted_by_place_and_protocol(kinds: LabNetwork) -> None:
    kinds.forget_flows()
    with udp(kinds, "in-sym") as sender, udp(kinds, "two") as receiver:
        for _ in range(3):
            sender.sendto(b"x" * 72, (kinds.address("two"), receiver.getsockname()[1]))
            receiver.recvfrom(100)
    (flow,) = (flow for flow in kinds.flows() if flow.source == "sym")
    assert (flow.destination, flow.protocol, flow.num_packets, flow.num_bytes) == ("two", "udp", 3, 300)
    assert kinds.bytes_between("two", "in-sym") == kinds.bytes_between("in-sym", "two", "udp") == 300
    assert kinds.bytes_between("in-sym", "two", "tcp") == kinds.bytes_between("in-sym", "one") == 0


def test_delay_loss_and_cure_of_a_line_while_it_runs(kinds: LabNetwork) -> None:
    def round_trip_ms() -> float:
        with udp(kinds, "far") as one, udp(kinds, "one") as other:
            began = time.perf_counter()
            one.sendto(b"there", (kinds.address("one"), other.getsockname()[1]))
            other.sendto(b"and back", other.recvfrom(100)[1])
            one.recvfrom(100)
            return 1000 * (time.perf_counter() - began)

    kinds.change_link("far", LinkPlan(delay_ms=20))
    assert round_trip_ms() >= 40
    kinds.change_link("far", LinkPlan(loss=1.0))
    assert not talks(kinds, "far", "one", is_due=False)
    kinds.change_link("far", LinkPlan())
    assert talks(kinds, "far", "one")
    with pytest.raises(LabError, match="adjustable"):
        kinds.change_link("one", LinkPlan(delay_ms=1))


def with_links(plan: Plan, link: LinkPlan) -> Plan:
    """Return the plan with `link` as the line of every place that is directly on the Internet."""
    routers, hosts = (
        tuple(msgspec.structs.replace(place, link=link) if place.behind == "internet" else place for place in places)
        for places in (plan.routers, plan.hosts)
    )
    return msgspec.structs.replace(plan, routers=routers, hosts=hosts)


def test_rate_without_delay_is_the_kernels_doing() -> None:
    skip_without_lab()
    with lab(with_links(SMALL, LinkPlan(rate_mbit_s=8))) as network:
        assert "tbf" in network.space("one").run("tc", "qdisc", "show", "dev", "eth0")
        assert talks(network, "one", "two")


def test_lab_that_fails_leaves_nothing_behind() -> None:
    skip_without_lab()
    spaces: list[Namespace] = []

    def interrupted() -> None:
        with lab(with_links(SMALL, LinkPlan(delay_ms=1))) as network:
            spaces.extend(network.space(name) for name in ("one", "two", "internet"))
            sleepers.append(subprocess.Popen([*spaces[0].prefix, "sleep", "1000"]))
            while spaces[0].processes() != [sleepers[0].pid]:
                assert sleepers[0].poll() is None
            raise KeyboardInterrupt

    sleepers: list[subprocess.Popen[bytes]] = []
    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert sleepers[0].wait(HANG_S) == -9
    assert not [space for space in spaces if (FOLDER / space.name).exists()]


def test_what_a_killed_run_left_is_found_by_its_dead_owner() -> None:
    skip_without_lab()
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    left = Namespace(f"mur-{ended.pid}-1-one")
    ours = Namespace(f"{new_run()}one")
    try:
        left.create()
        ours.create()
        assert left.name in [space.name for space in leftovers()]
        assert ours.name not in [space.name for space in leftovers()]
        assert ours.name in [space.name for space in leftovers(of_the_living=True)]
        command = [sys.executable, "-m", "netsim.namespaces", "clean"]
        said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=OTHERS_GUARD_S).stdout
        assert left.name in said
        assert not (FOLDER / left.name).exists()
        assert (FOLDER / ours.name).exists()
    finally:
        left.remove()
        ours.remove()


def test_refused_where_it_cannot_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("netsim.namespaces.lab.why_not", lambda: "making network namespaces needs root")
    with pytest.raises(LabError, match=r"^making network namespaces needs root$"), lab(SMALL):
        pass


def test_failing_command_says_which_and_why() -> None:
    skip_without_lab()
    with lab(SMALL) as network, pytest.raises(LabError, match=r"nft -f -: .*[Ee]rror"):
        network.space("one").nft("nonsense\n")


@pytest.mark.parametrize("name", names())
def test_plans_that_come_along_can_be_built(name: str) -> None:
    skip_without_lab()
    with lab(read_plan(name)) as network:
        for host in network.plan.hosts:
            assert str(os.getpid()) in network.space(host.name).name


def test_one_interface_name_fits_the_kernel() -> None:
    skip_without_lab()
    longest = "a" * 12
    plan = Plan(
        name="long",
        routers=(RouterPlan(name="r" + longest[1:]),),
        hosts=(HostPlan(name=longest, behind="r" + longest[1:]),),
    )
    with lab(plan) as network:
        assert network.address(longest) == "192.168.1.10"
