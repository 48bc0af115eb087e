"""The learning task of all simulated peers: model, data, and their local steps.

Read `base.py` first. `build.py` chooses the implementation for a scenario.
"""
