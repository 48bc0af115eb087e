"""The trainer's work on a model that all members share: a version, or the mean of a secret merge. Imports torch.

Each part answers its own requests, and none changes the trainer's state. Read `versions.py` first.
"""
