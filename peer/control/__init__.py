"""The daemon's HTTP interface, for commands, Prometheus and the status page.

Read `calls.py` first: it lists the calls. `handlers.py` answers them, and `client.py` makes them.
"""
