"""Ordinary jobs through real daemons, from `swarm new` to `predict` or `export`."""
