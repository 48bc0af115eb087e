"""Flower's clients as a source of local steps. Read `client.py` first."""
