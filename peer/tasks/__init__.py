"""The built-in tasks. `peer.train.task` has their registry.

Read `file.py` first: it is the task of a team's Python file.
"""
