"""Moves a script's loop and its schedules, and resumes its loaders."""
