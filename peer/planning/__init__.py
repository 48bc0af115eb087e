"""Checks a swarm's settings against its task, and chooses the settings of a new swarm.

Read `checks.py` first, then `fitting.py`.
"""
