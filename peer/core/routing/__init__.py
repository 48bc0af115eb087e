"""Decides how to reach peers: addresses, discovery, the DHT, relays and hole punching.

Read `addresses.py` first. The shells of these cores are in `peer.net`.
"""
