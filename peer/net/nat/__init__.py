"""Makes a device behind a router reachable: dial-backs, port mapping and hole punching.

A device tries these ways in order:

1. All dials leave from the listening port, so other peers see the address that the router maps to it.
2. Other peers dial that address back (AutoNAT). The device is public if peers of two networks succeed.
3. The device requests a port mapping from its router (UPnP, NAT-PMP).
4. A private device reserves slots at two reachable members, and publishes addresses through them. Behind a NAT, it
   keeps one slot even if dial-backs succeed, because a restricted cone admits only hosts that the device has contacted.
5. Hole punching (DCUtR) moves a link from the relay to a direct connection. The link moves back if that one fails.

Read `reachability.py` first. The relays are in `peer.net.stack`.
"""
