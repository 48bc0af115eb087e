"""Spreads the swarm's shared state to all members.

Read `replica.py` first.
"""
