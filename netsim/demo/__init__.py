"""`murmuration demo`: real daemons on this machine learn together.

Read `run.py` first. `digits.py` and `user_data.py` are the two demos that use it.
"""
