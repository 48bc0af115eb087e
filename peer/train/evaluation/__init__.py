"""Measures a model on a set of samples.

Read `measuring.py` first. `alone.py` measures what a site would reach by itself.
"""
