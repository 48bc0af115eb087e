"""A gallery of training scripts that compares the settings of `swarm new` with plain FedAvg. See `__main__.py`."""
