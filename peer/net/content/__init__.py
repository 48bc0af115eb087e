"""Transfers files of the content store between peers, in chunks.

Read `protocol.py` first.
"""
