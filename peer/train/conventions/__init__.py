"""Finds out which conventions a team's model follows, by trying it on a few samples. Imports torch.

Read `recognition.py` first. `docs/task-details.md` lists the conventions.
"""
