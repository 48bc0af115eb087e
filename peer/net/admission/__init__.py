"""How devices enter a private swarm, and how its members recognise each other.

Read `joining.py` first.
"""
