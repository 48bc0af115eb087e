"""Divides samples into sets, and loads them in batches.

Read `splits.py` first. `peer.train.readers` reads the files.
"""
