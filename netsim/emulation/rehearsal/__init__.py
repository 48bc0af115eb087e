"""A *rehearsal* runs a user's script under a scenario: `murmuration emulate SCENARIO -- COMMAND`.

Read `run.py` first. `peer.script.rehearsal` is the part that runs in the script's process.

    plans       the runs of a scenario, with the settings of `swarm new`
    campaign    all runs in turn, and their output
    run         one run, from the first start to the export
    site        one site's daemon, loop and figures
    population  the folders and settings of the sites
    stage       the events, applied to the sites, and the outages that they cause
    progress    follows each script's loop, and times events by it
    waits       cuts the run's waits for missing sites short
    hold        holds all scripts while sites come back, unless the run waits for them
    last_models lets each site score the last model of each script
    results     the content of results.json, and the table
    report      the page with the curves
"""
