"""The HTML report of runs, and its plots.

Read `page.py` first.
"""
