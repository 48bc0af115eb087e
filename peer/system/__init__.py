"""What a process needs from the operating system: safe writes, changed files, limits, a quick start, a C compiler.

Read `atomic.py` first.
"""
