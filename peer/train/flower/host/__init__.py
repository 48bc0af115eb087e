"""The process of a Flower app. It imports only Flower, NumPy and `peer.train.flower.wire`. Read `grid.py` first."""
