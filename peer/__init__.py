"""The daemon of one device, its trainer, and its commands. The packages, by the process that runs them:

    command   cli, planning, inference, export
    daemon    control, monitoring, learning, node, versions, pooling, jobs, admission, state, net, core
    trainer   train, tasks, readers; with a team's own program also script or flower
    shared    config, status, evaluation, store, system

`train/client/` is the daemon's end of the trainer. Commands that use a model also run the trainer's packages.

Read `daemon.py` first, which builds all parts. docs/architecture.md has the job of each package, and the order in which
they import each other.
"""
