"""Decides which devices belong to a private swarm.

Read `grants.py` first, then `policy.py`.
"""
