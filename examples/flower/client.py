"""A Flower client with scikit-learn, for the hospitals in examples/heart. Only the lines with `murmuration` are new.

murmuration swarm new lab --start-members 2 --run -y -- python examples/flower/client.py examples/heart/cleveland.csv
"""

import sys

import numpy as np
import pandas as pd
from flwr.client import NumPyClient
from sklearn.linear_model import SGDClassifier
from sklearn.metrics import log_loss

import murmuration

COLUMNS = ["age", "max_heart_rate", "st_depression"]


class Hospital(NumPyClient):
    def __init__(self, path):
        table = pd.read_csv(path)
        x = ((table[COLUMNS] - [55, 140, 1]) / [10, 25, 1]).fillna(0).to_numpy()
        y = (table["disease"] == "yes").to_numpy()
        is_held_out = np.arange(len(y)) % 5 == 0
        self.train = x[~is_held_out], y[~is_held_out]
        self.test = x[is_held_out], y[is_held_out]
        self.model = SGDClassifier(loss="log_loss", learning_rate="constant", shuffle=False)

    def get_parameters(self, config):
        return [np.zeros((1, len(COLUMNS))), np.zeros(1)]

    def fit(self, parameters, config):
        self.model.coef_, self.model.intercept_ = parameters
        self.model.set_params(eta0=0.01 / config["server_round"] ** 0.5)
        self.model.partial_fit(*self.train, classes=[False, True])
        return [self.model.coef_, self.model.intercept_], len(self.train[1]), {}

    def evaluate(self, parameters, config):
        self.model.coef_, self.model.intercept_ = parameters
        x, y = self.test
        loss = log_loss(y, self.model.predict_proba(x), labels=[False, True])
        return loss, len(y), {"accuracy": self.model.score(x, y)}


if __name__ == "__main__":
    coefficients, intercept = murmuration.flower(Hospital(sys.argv[1]), rounds=10)
    print("coefficients", *coefficients[0], *intercept)
