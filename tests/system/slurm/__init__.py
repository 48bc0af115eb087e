"""The job file under a real Slurm. `jobs.py` is a program, and pytest does not run it."""
