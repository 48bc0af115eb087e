"""The trainer process: it runs local steps, mixes models and writes checkpoints. Imports torch.

Read `rounds.py` first. `kinds.py` adds the parts of a protocol to it, and `worker.py` is the program.
"""
