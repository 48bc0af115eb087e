"""Sockets inside the namespaces of a lab, from this process: a socket stays where its thread was when it was made."""

import socket
from collections.abc import Iterator

import pytest

from netsim.namespaces.lab import LabNetwork, lab
from netsim.namespaces.plan import HostPlan, LinkPlan, Plan, RouterPlan
from netsim.namespaces.spaces import entered, why_not

ANSWER_S = 0.1  # loopback speed without delay: what has not come by then was dropped
HANG_S = 60.0  # only reached when something that should come does not


def skip_without_lab() -> None:
    if reason := why_not():
        pytest.skip(reason)


def udp(network: LabNetwork, host: str, port: int = 0) -> socket.socket:
    with entered(network.space(host).name):
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.bind(("0.0.0.0", port))
    made.settimeout(HANG_S)
    return made


def tcp(network: LabNetwork, host: str, port: int = 0) -> socket.socket:
    with entered(network.space(host).name):
        made = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    made.bind(("0.0.0.0", port))
    made.settimeout(HANG_S)
    return made


def patience_s(is_due: bool) -> float:
    """How long to wait for what should come, on a machine of any speed, or for what should not."""
    return HANG_S if is_due else ANSWER_S


def hears(receiver: socket.socket, expected: bytes, *, is_due: bool = True) -> bool:
    """Whether the datagram comes, as is expected or not; anything else that comes is passed over."""
    receiver.settimeout(patience_s(is_due))
    try:
        while receiver.recvfrom(100)[0] != expected:
            pass
    except TimeoutError:
        return False
    finally:
        receiver.settimeout(HANG_S)
    return True


KINDS = Plan(
    name="kinds",
    routers=(
        RouterPlan(name="cone", nat="full-cone"),
        RouterPlan(name="half", nat="restricted-cone"),
        RouterPlan(name="strict"),
        RouterPlan(name="shift", nat="shifted"),
        RouterPlan(name="sym", nat="symmetric", inbound="reject"),
        RouterPlan(name="wall", nat="none"),
        RouterPlan(name="isp", nat="shifted"),
        RouterPlan(name="inner", behind="isp"),
    ),
    hosts=(
        HostPlan(name="one"),
        HostPlan(name="two"),
        HostPlan(name="in-cone", behind="cone"),
        HostPlan(name="in-half", behind="half"),
        HostPlan(name="in-strict", behind="strict"),
        HostPlan(name="in-shift", behind="shift"),
        HostPlan(name="in-sym", behind="sym"),
        HostPlan(name="in-wall", behind="wall"),
        HostPlan(name="in-inner", behind="inner"),
        HostPlan(name="served", behind="strict", forwarded=True),
        HostPlan(name="far", link=LinkPlan(adjustable=True)),
    ),
)


@pytest.fixture(scope="package")
def kinds() -> Iterator[LabNetwork]:
    """One network with every kind of NAT, for tests that leave it as they found it."""
    skip_without_lab()
    with lab(KINDS) as network:
        yield network
