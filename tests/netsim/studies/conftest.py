"""Scenario files that are read, checked and played as `murmuration sim` does."""

import pytest

from netsim.experiments.campaign import load_scenario, run_specs
from netsim.results.run_folder import read_run
from netsim.scenario.reading import warn_once
from netsim.virtual.run import run_scenario
from netsim.virtual.world import World
from tests.doubles.ledger import Ledger


class Study:
    def __init__(self, folder):
        self.folder = folder

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def specs(self, text, settings=()):
        path = self.write("study.toml", f'name = "study"\n{text}')
        return run_specs(load_scenario(path), {key: [value] for key, value in dict(settings).items()}, path)

    def runs(self, text, settings=()):
        """Return the run of each variant."""
        found = {}
        for spec in self.specs(text, settings):
            run_scenario(spec.scenario, spec.seed, self.folder / spec.folder, replay=spec.replay)
            found[spec.scenario.variant] = read_run(self.folder / spec.folder)
        return found

    def run(self, text, settings=()):
        [run] = self.runs(text, settings).values()
        return run

    def world(self, text, settings=()):
        """Return a world without models."""
        [spec] = self.specs(text, settings)
        return World(spec.scenario, 1, lambda world: Ledger(len(world.names)))


@pytest.fixture
def study(tmp_path):
    warn_once.cache_clear()
    return Study(tmp_path)
