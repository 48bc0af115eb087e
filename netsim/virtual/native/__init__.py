"""The optional C library of the simulator: exchanges of simple worlds, and training of small perceptrons.

`peer/system/native.py` compiles it. Without it, the Python cores and torch do the same work more slowly.

C and Python exchange *plans*: the operations on models as numbers, in the format of `plan.h`. Each entry starts with
its length and kind. Models are rows of a matrix. A plan runs in order, so a released row can be reused at once.

Read `plans.py` first.
"""
