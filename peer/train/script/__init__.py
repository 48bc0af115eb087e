"""Makes a team's training script the trainer of a device.

Read `session.py` first.
"""
