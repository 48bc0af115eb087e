"""The figures of a model that `peer.train.evaluation` measures, in a form that daemon and commands use without torch.

Read `metrics.py` first.
"""
