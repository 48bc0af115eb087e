"""The task `table`.

Read `task.py` first. `network.py` has its default model.
"""
