"""The program that makes a container the NAT router of one device.

    python3 -m netsim.containers.home_router symmetric 198.18.1.0/24

The container has one interface on the device's line and one in the home network, where it is the gateway. It uses the
same rules as a router in network namespaces (`netsim.namespaces.nat`).
"""

import os
import subprocess
import sys
from collections.abc import Mapping
from ipaddress import IPv4Network

from netsim.containers.compose_file import PORT, address_in, home_of
from netsim.containers.router import interfaces, start_of
from netsim.namespaces.nat import LAN, WAN, LanHost, router_rules
from netsim.namespaces.plan import KINDS

READY = "ready"


def commands(line: IPv4Network, names: Mapping[bytes, str]) -> str:
    """Return the `ip` commands that name the interfaces as the rules expect, and restore the route lost by renaming."""
    home = home_of(line)
    text = ""
    for network, name in ((line, WAN), (home, LAN)):
        old = names[start_of(str(network[0]))]
        text += f"link set {old} down\nlink set {old} name {name}\nlink set {name} up\n"
    return f"{text}address add {home[1]}/{home.prefixlen} dev {LAN}\nroute replace default via {line[1]} dev {WAN}\n"


def rules(nat: str, line: IPv4Network) -> str:
    """Return the `nft` script."""
    (router,) = KINDS[nat].routers
    inside = [LanHost(address_in(home_of(line)))]
    return router_rules(router.nat, router.inbound, outside=address_in(line), inside=inside, port=PORT)


def main(nat: str, line: IPv4Network) -> None:
    """Set up the NAT, then sleep until the container ends."""
    for program, text in (
        (["ip", "-batch", "-"], commands(line, interfaces())),
        (["nft", "-f", "-"], rules(nat, line)),
    ):
        subprocess.run(program, input=text, text=True, check=True)  # noqa: S603  our own
    print(READY, flush=True)  # noqa: T201  the backend waits for this line
    os.execvp("sleep", ["sleep", "infinity"])  # noqa: S606, S607  the kernel does the rest


if __name__ == "__main__":
    main(sys.argv[1], IPv4Network(sys.argv[2]))
