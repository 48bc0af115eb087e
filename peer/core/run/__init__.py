"""The run of a team's script: where its loop continues, what it waits for, and when it ends. Read `phases.py` first.

phases.py    the table of phases, which decides the position, the waits and the end
run.py       gives that table the facts that follow from the members' posts, and the script its directions
needs.py     the sites without which no round ends, and the wait for them
roll.py      the record of the rounds in which each site was online, was mixed and had steps
steering.py  how the local script answers a call, and when it calls the others
stages.py    whether a member's loop is over
loops.py     one member's view of all loops: which call the swarm follows
closing.py   the rounds without steps after the local loop, and the wait for lost sites
outages.py   the epochs in which the model has lacked a site
position.py  the post about the position of a loop, and the directions for a script
course.py    the post about calls, repeats and outages
"""
