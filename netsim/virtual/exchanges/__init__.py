"""The exchange protocols of the simulator: one file for each, with shells around the daemon's cores.

Read `shell.py` first, then `rounds.py`.
"""
