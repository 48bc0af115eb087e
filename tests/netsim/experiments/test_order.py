"""Names and baselines follow the sweep, whatever the hashes of its folders are."""

import pytest

from netsim.experiments.report.conclusion import conclusion
from netsim.experiments.report.curves import named, pools_of
from netsim.experiments.report.page import read_runs
from netsim.experiments.report.paper import comparisons
from netsim.experiments.report.plots import pool_plots
from netsim.results.run_order import ORDER, note_order
from peer.errors import ConfigError
from tests.netsim.experiments.synthetic import scenario, write_synthetic
from tests.wording import mentions

HASHES = {"star": "c" * 12, "ring": "a" * 12, "complete": "b" * 12}


def write(out, digits, seed=1, **options):
    folder = out / f"study-{digits}-s{seed}"
    return write_synthetic(folder, seed=seed, num_peers=10, num_instants=5, hash_=digits.ljust(64, "0"), **options)


@pytest.fixture
def folders(tmp_path):
    """Return the folders in the order of a shell pattern."""
    families = {name: scenario("study", topology__family={"name": name, "params": {}}) for name in HASHES}
    return sorted(write(tmp_path, digits, settings=families[name]) for name, digits in HASHES.items())


def labels(folders):
    return [pool.label for pool in pools_of(read_runs(folders))]


def test_a_pattern_and_a_parent_folder_give_the_order_of_the_sweep(tmp_path, folders):
    note_order(tmp_path, HASHES.values())
    assert labels(folders) == labels([tmp_path]) == ["star", "ring", "complete"]
    assert {row.other for row in comparisons(pools_of(read_runs(folders)))} == {"star"}


def test_folders_that_were_listed_by_hand_keep_their_order(tmp_path, folders):
    note_order(tmp_path, HASHES.values())
    assert labels(folders[::-1]) == ["star", "complete", "ring"]
    assert labels(folders[1:]) == ["complete", "star"]


def test_runs_without_a_recorded_order_are_sorted_by_their_settings_and_get_no_names(folders):
    assert labels(folders) == ["complete", "ring", "star"]
    with pytest.raises(ConfigError) as error:
        named(pools_of(read_runs(folders)), ["A", "B", "C"])
    assert mentions(str(error.value), "--name … repeat their `sweep`")


def test_the_name_of_another_curve_is_rejected(tmp_path, folders):
    note_order(tmp_path, HASHES.values())
    with pytest.raises(ConfigError, match="'Ring' would label 'star'"):
        named(pools_of(read_runs(folders)), ["Ring", "Star", "all"])


def test_a_later_request_reorders_only_its_own_scenarios(tmp_path):
    for request in ("abc", "a", "cxa"):
        note_order(tmp_path, request)
    assert (tmp_path / ORDER).read_text().split() == list("cbxa")


def test_one_model_has_no_worst_peer(tmp_path):
    settings = scenario(protocol={"name": "modest", "params": {}})
    pools = pools_of(read_runs([write(tmp_path, "a" * 12, seed, settings=settings) for seed in (1, 2)]))
    assert "worst" not in conclusion(pools)
    assert pools[0].final("accuracy_min").num_runs == 0
    assert not pool_plots(pools, only="worst-time")


def test_no_band_shows_more_peers_than_exist(tmp_path):
    runs = read_runs([write(tmp_path, "a" * 12, seed, share_lost=lost) for seed, lost in ((1, 0.1), (2, 0.5))])
    (plot,) = pool_plots(pools_of(runs), only="alive-time")
    heights = plot.figure.axes[0].collections[0].get_paths()[0].vertices[:, 1]
    assert (heights.min(), heights.max()) == (0, 10)
