"""One report of several studies."""

from netsim.experiments.report.conclusion import sentences
from netsim.experiments.report.curves import named, pools_of
from netsim.experiments.report.page import read_runs
from netsim.experiments.report.paper import comparisons
from tests.netsim.experiments.synthetic import scenario, write_synthetic


def test_each_study_has_a_panel_and_its_own_tests(tmp_path):
    folders = [
        write_synthetic(
            tmp_path / f"{name}-{place}",
            num_peers=10,
            num_instants=5,
            settings=scenario(name, variant=variant),
            hash_=f"{place}{0 if variant == 'one place' else len(name)}" * 32,  # both studies have the same baseline
            final=0.7 + place / 10,
        )
        for name in ("churn", "disaster")
        for place, variant in enumerate(("old", "mine", "one place"))
    ]
    pools = pools_of(read_runs(folders))
    assert [(pool.curve, pool.panel, pool.rank[0]) for pool in pools] == [
        (variant, name, place)
        for name in ("churn", "disaster")
        for place, variant in enumerate(("old", "mine", "one place"))
    ]
    assert {(row.name.split(", ")[1], row.other) for row in comparisons(pools)} == {
        ("churn", "old, churn"),
        ("disaster", "old, disaster"),
    }
    assert {row.other for row in comparisons(named(pools, list("abcdef")))} == {"a", "d"}
    headline, *of_each = sentences(pools)
    assert headline == "Mean accuracy ends highest with mine in all 2 comparisons."
    assert ["highest with mine" in one for one in of_each] == [True, True]
