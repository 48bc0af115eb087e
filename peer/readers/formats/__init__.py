"""One reader for each format of tables.

Read `detection.py` first.
"""
