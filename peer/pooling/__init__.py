"""The daemon's side of `murmuration.all_gather` and its helpers. `peer.core.pooling` has the rules.

server.py   the socket for the script's processes
service.py  the answer to a call, with its waits and errors
notices.py  the warnings about a result
member.py   posts, fetches and fixes results
files.py    the results on the disk and in the content store
"""
