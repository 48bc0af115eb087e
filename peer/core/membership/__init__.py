"""Finds out which members exist and are alive, by gossip and SWIM.

Read `view.py` first.
"""
