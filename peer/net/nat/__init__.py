"""Makes a device behind a router reachable: dial-backs, port mapping and hole punching.

Read `reachability.py` first. The relays are in `peer.net.stack`.
"""
