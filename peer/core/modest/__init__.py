"""The protocol `modest`: a small sample of the swarm trains in each round.

Read `protocol.py` first.
"""
