"""The protocol `pairs`: two neighbours exchange at a time, without rounds.

Read `protocol.py` first.
"""
