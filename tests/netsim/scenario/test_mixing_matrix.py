"""Scenarios whose graph file is a mixing matrix."""

import numpy as np
import pytest

from aggregation import method
from aggregation.seeding import peer_number
from netsim.emulation.population import LivePopulation
from netsim.scenario import reading
from netsim.scenario.mixing_matrix import MATRIX, check_matrix, filled_weights
from netsim.scenario.peers import names_of
from netsim.virtual.run import run_scenario
from topology.registry import ComponentSpec

W = np.array([[0.5, 0.5, 0, 0], [0.1, 0.6, 0.3, 0], [0, 0.7, 0, 0.3], [0.2, 0, 0, 0.8]])
SCENARIO = """
name = "w"
topology = { family = { name = "file", path = "W.npy" } }
rounds = { total = 2, quorum = 1.0 }
data = { samples_per_peer = 8 }
measure = { test_samples = 20 }
"""


@pytest.fixture
def read(tmp_path):
    def scenario(more=""):
        np.save(tmp_path / "W.npy", W)
        (tmp_path / "w.toml").write_text(SCENARIO + more)
        return reading.read_scenario(tmp_path / "w.toml")

    return scenario


def test_peers_mix_with_the_weights_of_the_matrix(read, tmp_path, monkeypatch):
    names, used, weigh = names_of(4), np.zeros((4, 4)), method.weigh
    numbers = [peer_number(name) for name in names]

    def watched(weights, meta, st, ctx, **options):
        weighed = weigh(weights, meta, st, ctx, **options)
        for row, slot in weighed.ok.nonzero().tolist():
            used[names.index(ctx.nodes[row]), numbers.index(weighed.ids[row, slot])] = weighed.w[row, slot]
        return weighed

    monkeypatch.setattr(method, "weigh", watched)
    run_scenario(read(), 1, tmp_path / "run")
    assert used + np.diag(1 - used.sum(axis=1)) == pytest.approx(W, abs=1e-9)


def test_daemons_get_the_matrix_by_their_peer_ids(read):
    population = LivePopulation(read(), 1)
    params = population.swarm_file(4).method.weights.params
    assert params["members"] == [identity.peer_id for identity in population.identities]
    assert [3, 0, 0.2] in params["entries"]


def test_the_weights_follow_the_graph_unless_they_are_named(read, capsys):
    ring = reading.with_settings(read(), {"topology.family": {"name": "ring"}})
    back = {"topology.family": {"name": "file", **read().topology.family.params}}
    assert (ring.method.weights.name, reading.with_settings(ring, back).method.weights) == ("metropolis", MATRIX)
    named = read('method.weights = { name = "metropolis" }')
    assert reading.with_settings(named, {"links.loss": 0.1}).method.weights.name == "metropolis"
    reading.warn_about_graph_file(named)
    assert "not used, because method.weights is 'metropolis'" in capsys.readouterr().err
    with pytest.raises(ValueError, match=r"not a .*mixing matrix"):
        check_matrix(reading.with_settings(ring, {"method.weights": {"name": "matrix"}}), None)


def test_fewer_members_take_the_first_rows_and_columns(read):
    file = reading.graph_file(read())
    params = {"members": ["a", "b"], "entries": [[0, 1, 0.5], [1, 0, pytest.approx(0.1)]]}
    assert filled_weights(MATRIX, file, "ab").params == params
    product = ComponentSpec("product", {"factors": [{"name": "age"}, {"name": "matrix"}]})
    assert filled_weights(product, file, "ab").params == {"factors": [{"name": "age"}, {"name": "matrix", **params}]}
    assert filled_weights(ComponentSpec("uniform"), file, "ab") == ComponentSpec("uniform")
