"""`murmuration demo`: real daemons on this machine learn together.

Read `command.py` first.
"""
