"""The trainer's parts for a model that all members share: a version, or the mean of a secret merge. Imports torch.

Read `versions.py` first.
"""
