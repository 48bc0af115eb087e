"""The folder of results that a run writes, whether it is simulated or real.

Read `run_folder.py` first.
"""
