"""A device among the members: its links, its view of the members, its neighbours, and the files that it offers.

Read `node.py` first.
"""
