"""Versions: the models on which all members agree. Read `log.py` first.

log.py        the entries that record versions, rollbacks and voters
paxos.py      how the voters decide each entry
planning.py   when the next entry is due, and what it contains
progress.py   when the held-out loss has stopped improving, and which old models are kept
"""
