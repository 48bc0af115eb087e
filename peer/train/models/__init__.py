"""Models as teams write them: wrappers, frozen layers, state that is not exchanged, and master weights.

Read `layout.py` first.
"""
