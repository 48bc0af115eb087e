"""Changes addresses in a running lab."""

from __future__ import annotations

from netsim.namespaces.lab import LabNetwork
from netsim.namespaces.plan import RouterPlan


def renumber(network: LabNetwork, name: str) -> str:
    """Give a place a new address on its line, like a new DHCP lease, and return it.

    The old address stops working at once. A router also loses its NAT mappings.
    """
    line, leases = network.layout.lines[name], network._leases
    network.space(name).ip(f"addr del {line.lease(leases[name])} dev {line.near}")
    leases[name] = max(leases.values()) + 1
    network._take_lease(line)
    for router in network.plan.routers:
        if router.name in (name, line.above):
            network._load_rules(router)
    if isinstance(network.plan.place(name), RouterPlan):
        network._forget_connections(name)
    return network.address(name)
