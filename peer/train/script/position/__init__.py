"""Keeps a script's loop and schedules at the swarm's position."""
