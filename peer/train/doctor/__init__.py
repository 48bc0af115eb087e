"""The check of `murmuration doctor --gpu`.

Read `check.py` first.
"""
