"""GPUs and number formats. Read `steps.py` first: it explains which work a GPU does."""
