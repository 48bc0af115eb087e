# ruff: noqa: T201  printing is what a team's code does
"""A client of Flower without Flower: a random matrix that moves by SEED in each round, and a counter."""

import os

import numpy as np

import murmuration

SEED = int(os.environ["SEED"])


class Client:
    def get_parameters(self, config):
        start = np.random.default_rng(int(os.environ["START"])).normal(size=(40, 50))
        return [start, np.array(0)]

    def fit(self, parameters, config):
        if os.environ.get("FAILS") == str(config["server_round"]):
            raise OSError("no answer")
        assert [array.dtype for array in parameters] == [np.float64, np.int64]
        print("fit", config["server_round"], config["rate"])
        return [parameters[0] + SEED / 10, parameters[1] + 1], 10, {"loss": 0.5}

    def evaluate(self, parameters, config):
        return 0.25, 20, {"accuracy": 0.75}


_, counter = murmuration.flower(Client(), rounds=3, config=lambda round: {"rate": 10 * round})
print("final", counter)
