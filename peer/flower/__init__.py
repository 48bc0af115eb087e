"""Runs an unchanged app of Flower without its server. Read `rounds.py` first, then `host/grid.py`.

    daemon ── trainer (`rounds.py`) ── `wire.py` ── host (`host/`): the ServerApp and the ClientApp

The host is a process of the app's Python, so Flower and the app can have other package versions than Murmuration.
"""
