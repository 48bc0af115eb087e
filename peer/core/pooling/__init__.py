"""Pooled values: the scales, classes and counts on which scripts agree before `join`. Read `agreement.py` first.

posts.py      the post of each member
agreement.py  which member fixes a result, and when
results.py    the results, and their arithmetic
"""
