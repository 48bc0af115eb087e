"""The structs in which a daemon describes itself. `--json` prints them, so fields may be added but never removed.

Read `device.py` first.
"""
