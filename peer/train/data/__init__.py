"""Divides samples into sets, and loads them in batches.

Read `splits.py` first. `peer.readers` reads the files.
"""
