"""The settings: `peer.toml` of one device, and `swarm.toml`, which all members share.

Read `peer_file.py` first. `declarations.py` explains how a setting is declared.
"""
