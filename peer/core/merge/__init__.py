"""The merge of all members into one model, in the open or in secret.

Read `group.py` first.
"""
