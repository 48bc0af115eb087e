"""The commands that create, join and manage a swarm.

Read `new.py` first, then `join.py`. `templates/` has the Python files that `swarm new` offers to a team.
"""
