"""The merge of all members into one model, in the open or in secret. Read `group.py` first.

group.py         the ballots by which the members agree on a list of models
member_lists.py  which members a device merges with
messages.py      the messages of these ballots
journal.py       the state that survives a crash
secret.py        the merge of masked models, with `secret_member.py`
"""
