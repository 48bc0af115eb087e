"""The trainer process: it runs local steps, mixes models and writes checkpoints. Imports torch.

Read `rounds.py` first. `kinds.py` chooses the trainer for a protocol, and `worker.py` is the program.
"""
