"""The addresses and the nftables rules of a lab, computed from its plan without I/O.

Each place directly on the Internet gets a separate network 25.<n>.0.0/24. So software sees public addresses in
different subnets. Every home behind a NAT is 192.168.1.0/24 with devices from .10, so devices in two homes can have the
same address, as in reality. A LAN that contains routers is 100.64.0.0/24 (RFC 6598). A LAN behind a router without NAT
is 25.<n>.1.0/24.

Linux's NAT is port-restricted (masquerade) or symmetric (fully random ports), and the other kinds are built on it. A
cone learns its port mappings from outgoing packets. A shifted NAT has a fixed port for each device, because Linux
remaps ports per destination if it chooses them itself. These behaviours were measured from two public hosts.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import NamedTuple

from netsim.namespaces.plan import INTERNET, HostPlan, Inbound, LinkPlan, Nat, Plan, RouterPlan

WAN, LAN, DEVICE = "wan", "lan", "eth0"  # a router's two interfaces, a host's one
HOME = IPv4Network("192.168.1.0/24")
CARRIER = IPv4Network("100.64.0.0/24")
FIRST_LEASE = 10
FIRST_CHANGED = 100  # the addresses of later leases begin here, beyond those of all devices of a LAN
MAX_CHANGES = 150  # leases that a lab may hand out after the first
SHIFT = 26_000  # a shifted NAT maps the plan's port of its i-th device to SHIFT + i


@dataclass(frozen=True)
class AccessLink:
    """The line between a place and the router or Internet above it, with the addresses at both ends.

    `far` is the interface in the namespace above. In a router it is a port of the bridge `LAN`.
    """

    place: str
    above: str
    near: str
    far: str
    first: IPv4Interface  # the place's first address; later leases follow it
    gateway: IPv4Address
    link: LinkPlan

    def lease(self, number: int) -> IPv4Interface:
        """Return the address for the lab's lease `number`, 1 to `MAX_CHANGES`. 0 is the first address."""
        if not 0 <= number <= MAX_CHANGES:
            raise ValueError(f"{self.place}: a lab hands out at most {MAX_CHANGES} leases")
        network = self.first.network
        return IPv4Interface(f"{network[FIRST_CHANGED + number]}/{network.prefixlen}") if number else self.first


@dataclass(frozen=True)
class AddressLayout:
    """All lines by the place at their near end, and the network behind each router."""

    lines: dict[str, AccessLink]
    lans: dict[str, IPv4Network]

    def gateway(self, router: str) -> IPv4Interface:
        """Return a router's address on its LAN."""
        lan = self.lans[router]
        return IPv4Interface(f"{lan[1]}/{lan.prefixlen}")

    def outside(self, name: str, plan: Plan) -> str:
        """Return the place that connects `name` to the Internet: its outermost router, or the place itself."""
        above = plan.routers_above(name)
        return above[-1].name if above else name


def layout_of(plan: Plan) -> AddressLayout:
    """Give every interface of a plan its address."""
    lines: dict[str, AccessLink] = {}
    lans: dict[str, IPv4Network] = {}
    num_behind: dict[str, int] = {}
    numbers = {place.name: number for number, place in enumerate(_behind(plan, INTERNET), 1)}
    for name, number in numbers.items():
        own = IPv4Network(f"25.{number}.0.0/24")
        lines[name] = _line(plan, name, own, FIRST_LEASE, f"to-{name}")
    for router in plan.routers:
        lans[router.name] = _lan_of(plan, router, numbers)
    for place in plan.places:
        if place.behind != INTERNET:
            index = num_behind.get(place.behind, 0)
            num_behind[place.behind] = index + 1
            lines[place.name] = _line(plan, place.name, lans[place.behind], FIRST_LEASE + index, f"p-{place.name}")
    return AddressLayout(lines, lans)


def shifted_port(index: int) -> int:
    """Return the outside port that a shifted NAT gives to its `index`-th device."""
    return SHIFT + index


def _behind(plan: Plan, name: str) -> list[RouterPlan | HostPlan]:
    return [place for place in plan.places if place.behind == name]


def _lan_of(plan: Plan, router: RouterPlan, numbers: dict[str, int]) -> IPv4Network:
    if router.nat == "none":
        return IPv4Network(f"25.{numbers[router.name]}.1.0/24")
    return CARRIER if any(isinstance(place, RouterPlan) for place in _behind(plan, router.name)) else HOME


def _line(plan: Plan, name: str, network: IPv4Network, host: int, far: str) -> AccessLink:
    place = plan.place(name)
    return AccessLink(
        place=name,
        above=place.behind,
        near=WAN if isinstance(place, RouterPlan) else DEVICE,
        far=far,
        first=IPv4Interface(f"{network[host]}/{network.prefixlen}"),
        gateway=network[1],
        link=place.link,
    )


MAPPING_S = 120  # a cone forgets a port that sent nothing for this long (RFC 4787 REQ-5: 2 minutes at least)
MAX_MAPPINGS = 4096
MAX_FLOWS = 65_535


class Cone(NamedTuple):
    """What a cone remembers of a mapping: the types of its key, and the key in outgoing and in incoming packets."""

    types: str
    outgoing: str
    incoming: str


CONES = {
    "full-cone": Cone("inet_proto . inet_service", "meta l4proto . th sport", "meta l4proto . th dport"),
    "restricted-cone": Cone(
        "inet_proto . inet_service . ipv4_addr",
        "meta l4proto . th sport . ip daddr",
        "meta l4proto . th dport . ip saddr",
    ),
}


@dataclass(frozen=True)
class LanHost:
    """A device on a router's LAN, as the router's rules need it."""

    address: str
    forwarded: bool = False


def router_rules(nat: Nat, inbound: Inbound, *, outside: str, inside: Sequence[LanHost], port: int) -> str:
    """Return the rules of a router whose outer address is `outside`. They replace its earlier rules."""
    parts = [
        _input(inbound),
        _forward(nat, inbound),
        *_before_routing(nat, inside, port),
        *_after_routing(nat, inside),
    ]
    return _table("ip router", [*_maps(nat, outside, inside, port), *_counters(), *parts])


def internet_rules() -> str:
    """Return the ruleset of the Internet: cuts and partitions as sets of interfaces, and a byte count per flow."""
    flows = _block(
        "set flows",
        "type ipv4_addr . ipv4_addr . inet_proto",
        "flags dynamic",
        f"size {MAX_FLOWS}",
        "counter",
    )
    severed = _block("set severed", "type ifname")
    parted = _block("set parted", "type ifname . ifname . inet_proto")
    forward = _block(
        "chain forward",
        "type filter hook forward priority 0; policy accept;",
        "iifname @severed drop",
        "oifname @severed drop",
        "iifname . oifname . meta l4proto @parted drop",
        "add @flows { ip saddr . ip daddr . meta l4proto }",
    )
    return _table("ip internet", [flows, severed, parted, forward])


def lan_rules() -> str:
    """Return the rules of a LAN's bridge, which silently drop the packets of cut ports."""
    severed = _block("set severed", "type ifname")
    arriving = _block("chain arriving", "type filter hook prerouting priority -300;", "iifname @severed drop")
    leaving = _block("chain leaving", "type filter hook postrouting priority 300;", "oifname @severed drop")
    return _table("bridge lan", [severed, arriving, leaving])


def _input(inbound: Inbound) -> str:
    return _block(
        "chain input",
        "type filter hook input priority 0; policy accept;",
        "ct state established,related accept",
        f"iifname {WAN} icmp type echo-request accept",
        *_unsolicited(inbound),
    )


def _forward(nat: Nat, inbound: Inbound) -> str:
    return _block(
        "chain forward",
        "type filter hook forward priority 0; policy accept;",
        f"iifname {LAN} oifname {WAN} counter name sent",
        f"iifname {WAN} oifname {LAN} counter name received",
        "ct state established,related accept",
        f"iifname {LAN} accept",
        f"iifname {WAN} ct status dnat accept",
        *(_unsolicited(inbound) if nat == "none" else [f"iifname {WAN} drop"]),
    )


def _unsolicited(inbound: Inbound) -> list[str]:
    """Return the rules for unsolicited packets from outside. Without a rule, the kernel's default applies."""
    match inbound:
        case "open":
            return []
        case "drop":
            return [f"iifname {WAN} counter name refused drop"]
        case "reject":
            return [
                f"iifname {WAN} meta l4proto tcp counter name refused reject with tcp reset",
                f"iifname {WAN} counter name refused reject",
            ]


def _maps(nat: Nat, outside: str, inside: Sequence[LanHost], port: int) -> list[str]:
    if nat in CONES:
        return [
            _block(
                "map learned",
                f"type {CONES[nat].types} : ipv4_addr . inet_service",
                "flags dynamic,timeout",
                f"timeout {MAPPING_S}s",
                f"size {MAX_MAPPINGS}",
            )
        ]
    if nat == "shifted" and inside:
        entries = [f"{one.address} . {port} : {outside} . {shifted_port(i)}" for i, one in enumerate(inside)]
        return [
            _block(
                "map shifted",
                "type ipv4_addr . inet_service : ipv4_addr . inet_service",
                f"elements = {{ {', '.join(entries)} }}",
            )
        ]
    return []


def _counters() -> list[str]:
    return [_block(f"counter {name}") for name in ("sent", "received", "refused")]


def _before_routing(nat: Nat, inside: Sequence[LanHost], port: int) -> list[str]:
    rules = []
    if nat != "none":
        for one in inside:
            if one.forwarded:
                rules.append(
                    f"iifname {WAN} meta l4proto {{ tcp, udp }} th dport {port} dnat ip to {one.address}:{port}"
                )
    if nat in CONES:
        rules.append(f"iifname {WAN} dnat ip to {CONES[nat].incoming} map @learned")
    if not rules:
        return []
    chain = _block("chain before", "type nat hook prerouting priority dstnat; policy accept;", *rules)
    if nat not in CONES:
        return [chain]
    learn = _block(
        "chain learn",
        "type filter hook forward priority 10; policy accept;",
        f"iifname {LAN} oifname {WAN} meta l4proto {{ tcp, udp }} "
        f"update @learned {{ {CONES[nat].outgoing} : ip saddr . th sport }}",
    )
    return [chain, learn]


def _after_routing(nat: Nat, inside: Sequence[LanHost]) -> list[str]:
    if nat == "none":
        return []
    rules = []
    if nat == "shifted" and inside:
        for protocol in ("tcp", "udp"):
            rules.append(f"oifname {WAN} meta l4proto {protocol} snat ip to ip saddr . {protocol} sport map @shifted")
    rules.append(f"oifname {WAN} masquerade {'fully-random' if nat == 'symmetric' else 'persistent'}")
    return [_block("chain after", "type nat hook postrouting priority srcnat; policy accept;", *rules)]


def _block(head: str, *lines: str) -> str:
    body = "".join(f"    {line}\n" for line in lines)  # nft wants a line end before a closing brace
    return f"  {head} {{\n{body}  }}\n"


def _table(name: str, blocks: Sequence[str]) -> str:
    again = f"table {name} {{ }}\ndelete table {name}\n"  # in one transaction: no packet meets a router without rules
    return f"{again}table {name} {{\n{''.join(blocks)}}}\n"
