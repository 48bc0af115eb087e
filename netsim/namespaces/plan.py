"""The plan of a lab network (routers and hosts), and the kinds of NAT that tests pair.

RFC 4787 classifies a NAT by its mapping of inside to outside ports (section 4) and by its filtering of incoming
packets (section 5).

    nat              mapping                                 filtering                 seen as
    none             the inside address itself               `inbound` decides         a plain router, or a firewall
    full-cone        endpoint-independent, same port         endpoint-independent      old home routers, forwarding
    restricted-cone  endpoint-independent, same port         address                   some home routers
    port-restricted  endpoint-independent, same port         address and port          most home routers
    shifted          endpoint-independent, another port      address and port          carrier-grade NAT
    symmetric        another port for every destination      address and port          strict firewalls, some CGNAT
"""

import itertools
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from peer.config.declarations import Section, setting
from peer.config.reading import read_settings
from peer.errors import ConfigError

INTERNET = "internet"
MAX_PLACES = 128  # routers and hosts of one plan; each is a namespace
MAX_DEPTH = 4  # routers between a host and the Internet
FOLDER = Path(__file__).parent / "plans"

Nat = Literal["none", "full-cone", "restricted-cone", "port-restricted", "shifted", "symmetric"]
Inbound = Literal["open", "drop", "reject"]
Name = Annotated[str, setting("Name of the place, unique in the plan.", pattern=r"^[a-z][a-z0-9-]{0,11}$")]


class LinkPlan(Section, frozen=True, kw_only=True):
    """The line from a place to its router or to the Internet. Both directions have the same qualities."""

    delay_ms: Annotated[float, setting("One-way delay.", unit="ms", ge=0.0, le=10_000.0)] = 0.0
    jitter_ms: Annotated[
        float,
        setting(
            "Largest change of a packet's delay, up or down. Packets stay in order.", unit="ms", ge=0.0, le=1_000.0
        ),
    ] = 0.0
    loss: Annotated[float, setting("Share of packets that are lost, each way.", ge=0.0, le=1.0)] = 0.0
    rate_mbit_s: Annotated[float, setting("Rate; 0: unlimited.", unit="Mbit/s", ge=0.0, le=100_000.0)] = 0.0
    adjustable: Annotated[
        bool,
        setting("Whether delay, loss and rate may be changed while the lab runs; implied by delay, jitter and loss."),
    ] = False

    @property
    def is_cable(self) -> bool:
        """Whether a process carries the packets; otherwise the kernel does."""
        return self.adjustable or self.delay_ms > 0 or self.jitter_ms > 0 or self.loss > 0


class RouterPlan(Section, frozen=True, kw_only=True):
    """A router with a LAN behind it."""

    name: Name
    behind: Annotated[str, setting("The router that it is behind, or `internet`.")] = INTERNET
    nat: Annotated[Nat, setting("How it translates addresses (table at the top of plan.py).")] = "port-restricted"
    inbound: Annotated[
        Inbound,
        setting(
            "Handling of unsolicited packets from outside. drop: silence, as RFC 5382 requires. reject: a TCP reset or"
            " an ICMP error. open: they pass (without NAT), or the router's kernel answers."
        ),
    ] = "drop"
    link: LinkPlan = LinkPlan()


class HostPlan(Section, frozen=True, kw_only=True):
    """A machine that runs daemons."""

    name: Name
    behind: Annotated[str, setting("The router whose LAN it is in, or `internet`: a public address.")] = INTERNET
    forwarded: Annotated[bool, setting("Whether the routers above it forward the plan's port to it.")] = False
    link: LinkPlan = LinkPlan()


class Plan(Section, frozen=True, kw_only=True):
    """The content of a plan file."""

    name: Annotated[str, setting("Name of the network, for people.", pattern=r"^[a-z0-9][a-z0-9._-]{0,63}$")]
    about: Annotated[str, setting("Purpose of the network.", max_length=1024)] = ""
    port: Annotated[
        int,
        setting(
            "Port that hosts listen on, and that `forwarded` refers to. A shifted NAT maps this port to a fixed "
            "outside port for each host, and other ports like a port-restricted NAT.",
            ge=1024,
            le=65_535,
        ),
    ] = 4001
    seed: Annotated[int, setting("Seed for loss and jitter.", ge=0, le=2**53)] = 1
    routers: Annotated[tuple[RouterPlan, ...], setting("The routers.", max_length=MAX_PLACES)] = ()
    hosts: Annotated[tuple[HostPlan, ...], setting("The hosts.", min_length=1, max_length=MAX_PLACES)]

    def __post_init__(self) -> None:
        places = self.places
        names = [place.name for place in places]
        if len(places) > MAX_PLACES:
            raise ValueError(f"routers: with the hosts they are {len(places)} places; at most {MAX_PLACES}")
        if INTERNET in names or len(set(names)) < len(names):
            twice = next((name for i, name in enumerate(names) if name in names[:i]), INTERNET)
            raise ValueError(f"hosts: the name {twice!r} is taken")
        forwarding: dict[str, str] = {}
        for number, router in enumerate(self.routers):
            self._check(f"routers[{number}]", router)
        for number, host in enumerate(self.hosts):
            self._check(f"hosts[{number}]", host)
            for router in self.routers_above(host.name) if host.forwarded else ():
                if forwarding.setdefault(router.name, host.name) != host.name:
                    raise ValueError(f"hosts[{number}].forwarded: {router.name!r} forwards the port to another host")

    @property
    def places(self) -> tuple[RouterPlan | HostPlan, ...]:
        return (*self.routers, *self.hosts)

    def place(self, name: str) -> RouterPlan | HostPlan:
        """Return a router or host by name. Raises `KeyError`."""
        return {place.name: place for place in self.places}[name]

    def routers_above(self, name: str) -> tuple[RouterPlan, ...]:
        """Return the routers between a place and the Internet, the nearest first."""
        by_name = {router.name: router for router in self.routers}
        above = []
        at = self.place(name).behind
        while at != INTERNET:
            above.append(by_name[at])
            at = by_name[at].behind
        return tuple(above)

    def _check(self, path: str, place: RouterPlan | HostPlan) -> None:
        by_name = {router.name: router for router in self.routers}
        at, steps = place.behind, 0
        while at != INTERNET:
            if at not in by_name:
                raise ValueError(f"{path}.behind: there is no router {at!r}")
            at, steps = by_name[at].behind, steps + 1
            if steps > MAX_DEPTH:
                raise ValueError(f"{path}.behind: more than {MAX_DEPTH} routers are between it and the Internet")
        if isinstance(place, RouterPlan) and place.nat == "none" and place.behind != INTERNET:
            raise ValueError(f"{path}.nat: a router without NAT must be behind the internet, or its LAN has no route")


def names() -> tuple[str, ...]:
    """Return the sorted names of the bundled plans."""
    return tuple(sorted(path.stem for path in FOLDER.glob("*.toml")))


def read_plan(source: str | Path) -> Plan:
    """Read a bundled plan by name, or a file. Raises `ConfigError`."""
    if isinstance(source, str) and source in names():
        source = FOLDER / f"{source}.toml"
    path = Path(source)
    if not path.exists() and path.suffix != ".toml":
        raise ConfigError(f"{str(source)!r} is neither a file nor a bundled plan; known: {', '.join(names())}")
    return read_settings(path, Plan, advice=f"plans that come with murmuration: {', '.join(names())}")


PUBLIC, RELAY = "public", "relay"


@dataclass(frozen=True)
class NatKind:
    """A kind of place for a device. `routers` are outermost first, and empty for a public address."""

    name: str
    routers: tuple[RouterPlan, ...]
    admits_any_port: bool
    keeps_its_port: bool
    about: str


_KINDS = (
    NatKind(PUBLIC, (), True, True, "a public address, no firewall"),
    NatKind("full-cone", (RouterPlan(name="r", nat="full-cone"),), True, True, "a NAT that lets every host answer"),
    NatKind(
        "restricted-cone",
        (RouterPlan(name="r", nat="restricted-cone"),),
        True,
        True,
        "a NAT that admits any port of a host that the device has contacted",
    ),
    NatKind("restricted", (RouterPlan(name="r"),), False, True, "a home router: port-restricted NAT, port kept"),
    NatKind("shifted", (RouterPlan(name="r", nat="shifted"),), False, True, "port-restricted NAT, another port"),
    NatKind("symmetric", (RouterPlan(name="r", nat="symmetric"),), False, False, "another port for each destination"),
    NatKind("firewall", (RouterPlan(name="r", nat="none"),), False, True, "a public address, inbound firewall"),
    NatKind(
        "double",
        (RouterPlan(name="r", nat="shifted"), RouterPlan(name="q", nat="port-restricted")),
        False,
        True,
        "a home router behind a carrier's shifted NAT",
    ),
)
KINDS = {kind.name: kind for kind in _KINDS}


def pairs() -> list[tuple[str, str]]:
    """Return every pair of kinds, each once."""
    return list(itertools.combinations_with_replacement(KINDS, 2))


def can_be_direct(one: str, other: str) -> bool:
    """Return whether theory allows a direct connection between two kinds.

    It does if one side accepts packets from any port, or if both keep their outside port for all destinations. Then
    each side sends to the other's known port, and both firewalls treat the incoming packets as replies [Ford,
    Srisuresh, Kegel 2005, Peer-to-Peer Communication Across NATs, sections 3 and 5].
    """
    a, b = KINDS[one], KINDS[other]
    return a.admits_any_port or b.admits_any_port or (a.keeps_its_port and b.keeps_its_port)


def pair_plan(one: str, other: str, link: LinkPlan | None = None, *, num_relays: int = 1) -> Plan:
    """Return the network of a pair: hosts `a` and `b`, and public hosts `relay`, `relay2`, ...

    `link` is the line of every place to the Internet.
    """
    link = link or LinkPlan()
    relays = [HostPlan(name=relay_name(number), link=link) for number in range(num_relays)]
    (above_a, a), (above_b, b) = placed("a", one, link), placed("b", other, link)
    return Plan(name=f"{one}.{other}", routers=(*above_a, *above_b), hosts=(*relays, a, b))


def placed(host: str, kind: str, link: LinkPlan) -> tuple[list[RouterPlan], HostPlan]:
    """Return the routers and the host for a place of this kind. Only the line to the Internet gets `link`."""
    routers: list[RouterPlan] = []
    above = INTERNET
    for router in KINDS[kind].routers:
        name = f"{router.name}-{host}"
        line = LinkPlan() if routers else link
        routers.append(msgspec.structs.replace(router, name=name, behind=above, link=line))
        above = name
    return routers, HostPlan(name=host, behind=above, link=LinkPlan() if routers else link)


def relay_name(number: int) -> str:
    """Return the name of the host of the `number`-th relay, from 0."""
    return RELAY if number == 0 else f"{RELAY}{number + 1}"
