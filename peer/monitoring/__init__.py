"""Watches a running daemon for its operator: status, warnings, history, logs, and the findings of `doctor`.

Read `device_status.py` first. It fills the structs of `peer.status`.
"""
