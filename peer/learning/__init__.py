"""Learning in the daemon: supervises the trainer, and builds the loop of the swarm's protocol.

Read `protocols/rounds.py` first. `parts/` has its features, `shell.py` has what all loops share, and `factory.py`
builds them.
"""
