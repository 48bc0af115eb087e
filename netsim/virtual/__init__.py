"""The simulator: it plays a scenario in virtual time, in one process.

Read `run.py` first, then `world.py`.
"""
