"""Admits, bans and promotes devices, and changes a running swarm's settings.

Read `service.py` first. The decisions are made in `peer.core.admission`.
"""
