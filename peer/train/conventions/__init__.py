"""Finds out which conventions a team's model follows, by trying it on a few samples. Imports torch.

Read `recognition.py` first. `docs/training/python-files.md` lists the conventions.
"""
