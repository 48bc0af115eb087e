"""A plan as a running network, and the faults that can be injected into it.

    with lab(plan) as network:
        network.space("alice").run("ping", "-c1", network.address("bob"))
        network.part("alice", "bob")

Every place (router or host) is a namespace. The Internet is one more namespace, which routes, counts and drops packets.
Leaving the block kills all processes in the namespaces and removes them.
"""

import contextlib
import itertools
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from netsim.namespaces.cables import CableProcess, CableSpec, qualities_of
from netsim.namespaces.nat import LAN, AccessLink, LanHost, internet_rules, lan_rules, layout_of, router_rules
from netsim.namespaces.plan import INTERNET, HostPlan, LinkPlan, Plan, RouterPlan
from netsim.namespaces.spaces import LabError, Namespace, call, new_run, why_not

PROTOCOLS = {1: "icmp", 6: "tcp", 17: "udp"}
BURST_BYTES = 32_000  # of a rate-limited line without delay
QUEUE_MS = 100


@dataclass(frozen=True)
class TrafficFlow:
    """Traffic across the Internet from one place's line to another's, since the start or the last `forget_flows`."""

    source: str
    destination: str
    protocol: str
    num_packets: int
    num_bytes: int


@contextlib.contextmanager
def lab(plan: Plan) -> Iterator[LabNetwork]:
    """Create the network, and remove it at the end. Raises `LabError` with a one-line reason if that is impossible."""
    if reason := why_not():
        raise LabError(reason)
    layout = layout_of(plan)
    run = new_run()
    spaces = {name: Namespace(f"{run}{name}") for name in (INTERNET, *(place.name for place in plan.places))}
    with contextlib.ExitStack() as stack:
        for space in spaces.values():
            stack.callback(space.remove)
        for space in spaces.values():
            space.create()
        cables = [_cable(line, spaces) for line in layout.lines.values() if line.link.is_cable]
        cabling = stack.enter_context(CableProcess(cables, plan.seed))
        network = LabNetwork(plan, spaces, cabling)
        network.build()
        yield network


def _cable(line: AccessLink, spaces: dict[str, Namespace]) -> CableSpec:
    return CableSpec(
        name=line.place,
        ends=((spaces[line.place].name, line.near), (spaces[line.above].name, line.far)),
        qualities=qualities_of(line.link),
    )


class LabNetwork:
    """A running network. Places are named as in the plan. A change is in effect when its method returns."""

    def __init__(self, plan: Plan, spaces: dict[str, Namespace], cabling: CableProcess) -> None:
        self.plan = plan
        self.layout = layout_of(plan)
        self._spaces = spaces
        self._cable_process = cabling
        self._leases = dict.fromkeys(self.layout.lines, 0)
        self._num_leases = 0
        self._owners: dict[str, str] = {}  # outer address -> the place whose line it belongs to, former leases too

    def space(self, name: str) -> Namespace:
        """Return the namespace of a place, or of the Internet."""
        return self._spaces[name]

    def address(self, name: str) -> str:
        """Return the address of a place's interface: 192.168... behind a NAT."""
        return str(self.layout.lines[name].lease(self._leases[name]).ip)

    def outside(self, name: str) -> str:
        """Return a place's address as the Internet sees it, which is that of its outermost NAT if it has one."""
        nats = [router.name for router in self.plan.routers_above(name) if router.nat != "none"]
        return self.address(nats[-1] if nats else name)

    def build(self) -> None:
        """Make lines, addresses, routes and rules. Called once, by `lab`."""
        self._spaces[INTERNET].sysctl("net.ipv4.ip_forward=1")
        for router in self.plan.routers:
            space = self._spaces[router.name]
            space.sysctl("net.ipv4.ip_forward=1")
            gateway = self.layout.gateway(router.name)
            space.ip(f"link add {LAN} type bridge", f"addr add {gateway} dev {LAN}", f"link set {LAN} up")
            space.nft(lan_rules())
        for line in self.layout.lines.values():
            self._lay(line)
        for line in self.layout.lines.values():
            self._take_lease(line)
        self._spaces[INTERNET].nft(internet_rules())
        for router in self.plan.routers:
            self._load_rules(router)

    # Faults

    def cut(self, name: str) -> None:
        """Silently drop all packets on a place's line. The LAN behind it keeps working."""
        self._sever("add", name)

    def mend(self, name: str) -> None:
        """Undo `cut`."""
        self._sever("delete", name)

    def part(self, one: str, other: str, protocols: Sequence[str] = tuple(PROTOCOLS.values())) -> None:
        """Drop all packets between the lines of two places. Both still reach all other places."""
        self._spaces[INTERNET].nft(f"add element ip internet parted {{ {self._pair(one, other, protocols)} }}\n")

    def rejoin(self, one: str, other: str, protocols: Sequence[str] = tuple(PROTOCOLS.values())) -> None:
        """Undo `part`."""
        self._spaces[INTERNET].nft(f"delete element ip internet parted {{ {self._pair(one, other, protocols)} }}\n")

    def divide(self, groups: Sequence[Sequence[str]]) -> None:
        """Drop all packets between places of different groups. This replaces all earlier partitions."""
        pairs = [
            self._pair(one, other, tuple(PROTOCOLS.values()))
            for group, others in itertools.combinations(groups, 2)
            for one in group
            for other in others
        ]
        added = f"add element ip internet parted {{ {', '.join(pairs)} }}\n" if pairs else ""
        self._spaces[INTERNET].nft(f"flush set ip internet parted\n{added}")

    def renumber(self, name: str) -> str:
        """Give a place a new address on its line, like a new DHCP lease, and return it.

        The old address stops working at once. A router also loses its NAT mappings.
        """
        line = self.layout.lines[name]
        self._num_leases += 1
        old = line.lease(self._leases[name])
        self._leases[name] = self._num_leases
        self._spaces[name].ip(f"addr del {old} dev {line.near}")
        self._take_lease(line)
        for router in self.plan.routers:
            if router.name in (name, line.above):
                self._load_rules(router)
        if isinstance(self.plan.place(name), RouterPlan):
            self._forget_connections(name)
        return self.address(name)

    def restart(self, router: str) -> None:
        """Clear a router's NAT mappings and tracked connections, as a power cut does."""
        self._load_rules(self._router(router))
        self._forget_connections(router)

    def change_link(self, name: str, link: LinkPlan) -> None:
        """Give the line of a place other delay, loss and rate. Raises `LabError` when it is not adjustable."""
        self._cable_process.change(name, link)

    # Counters

    def flows(self) -> list[TrafficFlow]:
        """Return the traffic across the Internet, by source and destination."""
        listed = json.loads(self._spaces[INTERNET].run("nft", "-j", "list", "set", "ip", "internet", "flows"))
        elements = next(entry["set"].get("elem", []) for entry in listed["nftables"] if "set" in entry)
        found = []
        for element in elements:
            source, destination, protocol = element["elem"]["val"]["concat"]
            counter = element["elem"]["counter"]
            found.append(
                TrafficFlow(
                    source=self._owner(source),
                    destination=self._owner(destination),
                    protocol=PROTOCOLS.get(protocol, str(protocol)),
                    num_packets=counter["packets"],
                    num_bytes=counter["bytes"],
                )
            )
        return sorted(found, key=lambda flow: (flow.source, flow.destination, flow.protocol))

    def bytes_between(self, one: str, other: str, protocol: str = "") -> int:
        """Return the bytes that crossed the Internet between two places, both ways; of one protocol when given."""
        ends = {self.layout.outside(one, self.plan), self.layout.outside(other, self.plan)}
        return sum(
            flow.num_bytes
            for flow in self.flows()
            if {flow.source, flow.destination} == ends and protocol in ("", flow.protocol)
        )

    def forget_flows(self) -> None:
        """Count from zero."""
        self._spaces[INTERNET].nft("flush set ip internet flows\n")

    def router_packets(self, router: str) -> dict[str, int]:
        """Return how many packets a router sent out, let in, and refused."""
        listed = json.loads(self._spaces[router].run("nft", "-j", "list", "counters"))
        counters = [entry["counter"] for entry in listed["nftables"] if "counter" in entry]
        return {counter["name"]: counter["packets"] for counter in counters}

    # Setup

    def _lay(self, line: AccessLink) -> None:
        near, far = self._spaces[line.place], self._spaces[line.above]
        if not line.link.is_cable:
            near.ip(f"link add {line.near} type veth peer name {line.far} netns {far.name}")
            if rate := line.link.rate_mbit_s:
                for space, device in ((near, line.near), (far, line.far)):
                    limit = f"rate {rate}mbit burst {BURST_BYTES} latency {QUEUE_MS}ms"
                    call("tc", "-netns", space.name, *f"qdisc add dev {device} root tbf {limit}".split())
        if line.above == INTERNET:
            far.ip(f"addr add {line.gateway}/{line.first.network.prefixlen} dev {line.far}", f"link set {line.far} up")
        else:
            far.ip(f"link set {line.far} master {LAN}", f"link set {line.far} up")
        near.ip(f"link set {line.near} up")

    def _take_lease(self, line: AccessLink) -> None:
        lease = line.lease(self._leases[line.place])
        self._spaces[line.place].ip(
            f"addr add {lease} dev {line.near}", f"route replace default via {line.gateway} dev {line.near}"
        )
        if line.above != INTERNET:
            return
        self._owners[str(lease.ip)] = line.place
        place = self.plan.place(line.place)
        if isinstance(place, RouterPlan) and place.nat == "none":
            self._spaces[INTERNET].ip(f"route replace {self.layout.lans[place.name]} via {lease.ip}")

    def _sever(self, verb: str, name: str) -> None:
        line = self.layout.lines[name]
        table = "ip internet" if line.above == INTERNET else "bridge lan"
        self._spaces[line.above].nft(f"{verb} element {table} severed {{ {line.far} }}\n")

    def _load_rules(self, router: RouterPlan) -> None:
        below = [line.place for line in self.layout.lines.values() if line.above == router.name]
        forwards = {host.name for host in self.plan.hosts if host.forwarded}
        forwards |= {above.name for name in sorted(forwards) for above in self.plan.routers_above(name)}
        inside = [LanHost(self.address(name), name in forwards) for name in below]
        rules = router_rules(
            router.nat, router.inbound, outside=self.address(router.name), inside=inside, port=self.plan.port
        )
        self._spaces[router.name].nft(rules)

    def _forget_connections(self, router: str) -> None:
        self._spaces[router].run("conntrack", "-F")

    def _router(self, name: str) -> RouterPlan:
        place = self.plan.place(name)
        if isinstance(place, HostPlan):
            raise LabError(f"{name!r} is not a router")
        return place

    def _pair(self, one: str, other: str, protocols: Sequence[str]) -> str:
        a, b = (self.layout.lines[self.layout.outside(name, self.plan)].far for name in (one, other))
        return ", ".join(f"{a} . {b} . {protocol}, {b} . {a} . {protocol}" for protocol in protocols)

    def _owner(self, address: str) -> str:
        if address in self._owners:
            return self._owners[address]
        for router in self.plan.routers:
            if router.nat == "none" and address in map(str, self.layout.lans[router.name]):
                return router.name
        return address
