"""The protocol `rounds`: each device sends its model to its neighbours, and mixes theirs.

Read `exchange.py` first. `stragglers.py` decides the quorum, and how long a device waits.
"""
