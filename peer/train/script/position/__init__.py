"""Moves a script's loop and its schedules."""
