"""A team's Python code: the modules that a task's file imports, and how the files run. Imports no torch."""
