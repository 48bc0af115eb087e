"""An oracle gives a method the gradients, losses and predictions of a task at a flat vector.

Read `base.py` first.
"""
