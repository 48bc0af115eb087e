"""The queue of a swarm that runs jobs, without I/O. Read `posts.py`, then `queue.py`."""
