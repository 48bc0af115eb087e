"""The tasks `images`, `text` and `language`.

Read `tasks.py` first.
"""
