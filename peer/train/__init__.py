"""Local training, which runs in a second process, the trainer.

Read `client/requests.py` first: it lists what the daemon asks of the trainer. `trainer/rounds.py` answers.
`local_task.py` and `task.py` are the base classes of tasks. This package imports no built-in task and no reader.
"""
