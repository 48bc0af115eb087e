"""What the trainer finds out about a model, in a form that daemon and commands use without torch.

Read `metrics.py` first.
"""
