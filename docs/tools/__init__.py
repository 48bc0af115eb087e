"""Generates the reference pages (`reference.py`) and builds the manual's site (`site.py`). It is not installed."""
