"""The models of all simulated peers, which are computed late and in batches.

Read `work.py` first.
"""
