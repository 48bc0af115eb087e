"""A scenario describes one experiment in a TOML file.

Read `scenario_file.py` first.
"""
