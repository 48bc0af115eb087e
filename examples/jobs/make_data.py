"""Split scikit-learn's digits among three sites, of which each has a third of the classes."""

from pathlib import Path

import numpy as np
from sklearn.datasets import load_digits

x, y = load_digits(return_X_y=True)
Path("data").mkdir(exist_ok=True)
for number, site in enumerate(["north", "south", "west"]):
    np.savez(f"data/{site}.npz", x=x[y % 3 == number], y=y[y % 3 == number])
