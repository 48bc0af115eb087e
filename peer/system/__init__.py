"""What a process needs from the operating system: crash-safe files, its limits, a quick start, and a C compiler.

Read `atomic.py` first.
"""
