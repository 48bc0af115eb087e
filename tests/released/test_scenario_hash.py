"""A new setting must not change the hash of a scenario, or finished runs would be repeated."""

from netsim.scenario.reading import read_scenario, scenario_hash

SMALL = """
name = "small"
peers = { count = 12 }
data = { how = "dirichlet", alpha = 0.5, samples_per_peer = 20 }
topology = { family = { name = "regular", degree = 4 } }
rounds = { total = 5 }
timeline = [{ at_round = 2, event = { name = "crash", who = { name = "random", share = 0.2 } } }]
"""


def test_a_scenario_has_the_hash_that_it_had_in_the_first_release(tmp_path):
    """If this fails, declare the new setting with `since`."""
    path = tmp_path / "small.toml"
    path.write_text(SMALL)
    assert scenario_hash(read_scenario(path)).startswith("99d99335ea3f")
