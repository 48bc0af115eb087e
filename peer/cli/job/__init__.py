"""The command `job`. Read `commands.py` first."""
