"""One learning loop for each exchange protocol. Each is a shell around a core of `peer.core`.

Read `rounds.py` first, then `round_exchange.py` and `round_parts.py`.
"""
