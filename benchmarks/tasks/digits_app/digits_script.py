"""The Flower app's job as a plain script. Its arguments are the site's file, the width, the rate and the epochs."""

import sys
from functools import partial

from digits_task import accuracy, epoch, network, read

import murmuration


def main(path: str, width: str, rate: str, epochs: str) -> None:
    """Train on one site's rows."""
    model, rows = network(int(width)), read(path)
    with murmuration.join(model, samples=len(rows[1]), evaluate=partial(accuracy, rows=rows)) as swarm:
        for _ in swarm.epochs(int(epochs)):
            for loss in epoch(model, rows, float(rate)):
                swarm.step(loss)


if __name__ == "__main__":
    main(*sys.argv[1:])
