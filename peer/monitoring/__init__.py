"""Tells the operator how a device is doing: status, notices, history, and the findings of `doctor`.

Read `reporting.py` first. It fills the structs of `peer.status`.
"""
