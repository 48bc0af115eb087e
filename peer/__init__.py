"""The daemon of one device, and its commands.

Read `daemon.py` first: it builds all parts. docs/architecture.md has the order in which the packages import each other.
"""
