"""Run a scenario of `murmuration sim` with real daemons, in real time.

    command      `murmuration emulate`
    remedies     the commands that an error names if this machine refuses a backend
    campaign     checks before the runs, the progress display, and `--write`
    differences  the settings that daemons honour, and those that are named or rejected
    graphs       the graph and the physical paths of the daemons
    run          one run, from the first start to the folder of results
    population   the keys, data and settings files of the peers
    backends     loopback, namespaces and containers
    stage        the events of the timeline, applied to processes
    measures     rows of results, from the daemons' status and checkpoints
    rehearsal/   a user's script under a scenario

The scenario's clock starts when all initial peers know each other. `at_round` has the same meaning as in virtual time.
The daemons are polled, so an event can miss a short round. The run then warns, and counts it in `events_late`.
A daemon counts as online once its trainer takes part. `netsim.results.pace` compares those times with the plan.
"""
