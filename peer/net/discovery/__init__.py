"""Finds members whose addresses are unknown: in the LAN by `mdns.py`, elsewhere by `rendezvous.py`."""
