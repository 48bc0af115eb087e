"""Who exchanges with whom: graphs, samplers and schedules. Nothing here does I/O.

Read `graph.py` first. `registry.py` is the registry of all components, also those of `aggregation`.
"""
