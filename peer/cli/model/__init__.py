"""The commands that use models: `evaluate`, `predict`, `export`, `audit`, and those of the content store.

Read `source.py` first, then `commands.py`.
"""
