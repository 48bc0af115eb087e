"""The script's side of `murmuration.all_gather` and its helpers. Read `exchange.py` first."""
