"""Checks a swarm's settings against its task, and chooses the settings of a new swarm.

Read `plan.py` first, then `fitting.py` and `checks.py`.
"""
