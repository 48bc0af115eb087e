"""Experiments that validate the simulator by reproducing known results.

    variation = bundled scenario + settings + seeds  ─▶ run folders ─▶ columns, claims ─▶ runs/experiments/NAME.md

`experiment.py` is the framework, `__main__.py` lists and runs the experiments, and the other files define them. The
findings in benchmarks/README.md are written by hand, so compare them with the tables after each new run.
Finished runs are reused, because a run folder is named by the hash of its scenario.

The tables compare each claim with a range. A claim is reproduced if its whole 95 % confidence interval is in the range,
and uncertain if only its mean is. A range that is not from a paper is from our own unpublished simulations.
"""
