"""The daemon's side of the trainer: starts the process, sends it requests, and notices when it hangs. Imports no torch.

Read `requests.py` first.
"""
