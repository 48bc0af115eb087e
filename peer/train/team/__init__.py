"""A team's files: their hashes, the consent to run them, and how they run.

Read `task_files.py` first.
"""
