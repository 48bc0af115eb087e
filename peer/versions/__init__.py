"""Versions on a device: the shell of `peer.core.versions`. Read `service.py` first.

service.py      runs the parts below, and answers `status`, `swarm finish` and `swarm rollback`
posts.py        reads and writes the members' votes, offers and evaluations in the shared state
voting.py       decides and learns the entries of the log
reunion.py      takes another branch of the log, and names the versions that it replaces
provisional.py  makes and adopts versions without a majority
training.py     runs the learning loop until a version, and rests after it
site.py         publishes this site's data stamp, loss curve and stage
merging.py      offers, merges and approves models for the next version, with `averaging.py` and `evaluating.py`
packing.py      shortens the figures of an evaluation until they fit into a post
metrics.py      measures each version once, and keeps the metrics of all members
measuring.py    runs a site that only measures
review.py       wakes the swarm if a version serves this site badly
best.py         keeps the best model so far, and the history
start.py        gives scripts the same first weights
run/            guides a script through its run, and keeps the last model that all sites have trained
left_out.py     names the sites that the members leave out
namesakes.py    names the earlier device of a site that has joined again
retries.py      repeats the steps that have failed
run_state.py    publishes how this device's run has ended, and shows failed scripts
until_done.py   waits for the end of a run with `--until-done`, which `completion.py` decides
member_log.py   records joins and outages
stints.py       records how this device trains, from which `origin.py` describes how a version was made
layouts.py      gets the names of a script's weights for a member that has not run the script
files.py        keeps entries and models in the content store
ledger.py       saves the log, and lists its versions, also without a daemon
report/         writes the report of a version
"""
