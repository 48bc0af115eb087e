"""Scripts whose sites crash, sleep or join late, beside FedAvg with the same absences. See `__main__.py`."""
