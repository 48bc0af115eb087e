"""Swarms for study: simulated, or with real daemons in processes, namespaces or containers.

Read `virtual/run.py` first for the simulator, or `emulation/run.py` for real daemons.
"""
