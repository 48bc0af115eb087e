"""Versions: the models on which all members agree. Read `log.py` first.

log.py        the entries that record versions, rollbacks and voters, and the version that commands use
paxos.py      how the voters decide each entry
posts.py      the state, offers and orders that each member publishes
survey.py     one member's view of all posts: who votes and leads, and whether the swarm rests
planning.py   when the next entry is due
choice.py     which model becomes the version, and which sites have a share in it
joint.py      how the last model of all sites competes, also after a lost site has reconnected
runs.py       which run a changed script joins; `peer.core.run` decides all within one run
buffers.py    the post about a script's constant buffers
metrics.py    the post about a site's further metrics of a version
failures.py   when the members stop waiting for a script that keeps failing
bans.py       where training continues after a ban
branches.py   which of two contradicting logs wins
trust.py      which entries a member accepts under a robust rule
history.py    which old models a device keeps
"""
