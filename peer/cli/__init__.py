"""The commands of `murmuration`. They reach a running daemon through `peer.control`.

Read `main.py` first: it lists all commands.
"""
