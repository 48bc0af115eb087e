"""The Python files and training scripts that the benchmarks train."""
