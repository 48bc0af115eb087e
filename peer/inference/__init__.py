"""Uses a trained model from the disk, in the process of a command.

Read `model.py` first.
"""
