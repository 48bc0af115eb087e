"""A network lab in Linux namespaces: an Internet, routers with NAT, and hosts that run real daemons.

    plan.py      the description of a network (`plans/*.toml`), and the kinds of NAT     (no I/O)
    nat.py       the addresses of interfaces, and the nftables rules                     (no I/O)
    spaces.py    namespaces
    cables.py    emulated lines with delay, jitter, loss and rate
    lab.py       `with lab(plan) as network:`, and its faults: cuts, partitions, new leases, router restarts
    daemons.py   `murmuration run` inside a namespace, and pairs of daemons with relays

The lab needs root and Linux, and supports only IPv4. It changes nothing outside its namespaces. `python -m
netsim.namespaces clean` removes the namespaces that a killed run leaves.
"""
