"""The command `job`. Read `commands.py` first.

`../job_folders.py` and `../job_view.py` lie outside, because `job submit` builds on the commands that import them.
"""
