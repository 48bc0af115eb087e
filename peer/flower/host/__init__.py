"""The process of a Flower app. It imports only Flower, NumPy and `peer.flower.wire`. Read `grid.py` first."""
