"""The parts of a trainer: one for each protocol, and one for each feature. Imports torch.

A part uses only the public names of `Trainer` and `Learner`. `peer/train/trainer/part.py` has its interface.
"""
