"""A device's files. They survive a crash at any moment.

Read `content.py` first for models that are transferred, and `snapshots.py` for checkpoints.
"""
