"""`murmuration demo`: real daemons on this machine learn together.

Read `run.py` first. `digits.py`, `user_data.py` and `script.py` are the demos that use it.
"""
