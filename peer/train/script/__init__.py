"""Makes a team's training script the trainer of a device.

Read `lifecycle.py` and `leader.py` first.
"""
