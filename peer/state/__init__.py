"""The shared state: one small document for each member, which all members have a copy of.

Read `shared_state.py` first.
"""
