"""The protocol `rounds`: each device sends its model to its neighbours, and mixes theirs.

Read `exchange.py` first. `stragglers.py` decides how long a round waits.
"""
