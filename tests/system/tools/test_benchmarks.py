"""The benchmarks of mixing, codecs and membership still run: on sizes that say nothing about speed."""

import math
import re
import sys

import pytest
import torch
from rich.console import Console

from aggregation.mixers import registry
from benchmarks import codecs, membership, simulation, swarm_state
from benchmarks.__main__ import main as list_benchmarks
from benchmarks.gallery.misses import report_misses
from benchmarks.large import exchange
from benchmarks.mixing import (
    PAIRS,
    RULES,
    geometric_mean,
    measure_files,
    measure_nodes,
    show_against_byzfl,
    show_files,
    show_nodes,
)
from tests.manual import ROOT


def test_many_nodes():
    rows = measure_nodes(30, 1)
    assert [row["rule"] for row in rows] == list(registry.names())
    assert all((row["time_s"] is None) == bool(row["reason"]) for row in rows)
    assert sum(row["time_s"] is not None for row in rows) >= 12
    show_nodes(rows, Console(quiet=True))


def test_files(tmp_path):
    rows = measure_files(5000, 1, tmp_path)
    assert len(rows) == len(RULES)
    show_files(rows, Console(quiet=True))


def test_every_pair_can_be_built():
    for pair in PAIRS:
        mixer = registry.build(pair.ours, pair.params)
        mixer.require(pair.n)
    row = {"byzfl_ms": 2.0, "ours_ms": 1.0, "ratio": 2.0, "memory_vectors": 1.0, "largest_difference": 0.0}
    show_against_byzfl([{**row, "rule": "x", "differs": "", "coefficients": True}], Console(quiet=True))
    assert math.isclose(geometric_mean([2.0, 8.0]), 4.0)


def test_codecs():
    plain, byte, part = (
        codecs.measure((codec, "linear"), 1, codecs.digits(16), peers=5, rounds=2)
        for codec in (None, {"name": "block-quant"}, {"name": "top-k"})
    )
    assert part.round_bytes < byte.round_bytes < plain.round_bytes
    assert all(0 < run.worst <= run.accuracy <= 1 for run in (plain, byte, part))


def test_the_plain_exchange_of_a_large_model_brings_it_back(tmp_path):
    x = torch.randn(300_000, generator=torch.Generator().manual_seed(0))  # several records, the last one shorter
    before = x.clone()
    exchange(x, tmp_path)
    assert torch.equal(x, before), "the mean of two that are alike"


def test_the_list_has_each_program(capsys):
    list_benchmarks()
    listed = set(re.findall(r"^  (\S+)", capsys.readouterr().out, re.MULTILINE))
    folder = ROOT / "benchmarks"
    programs = {path.stem for path in folder.glob("[a-z]*.py") if '"__main__"' in path.read_text(encoding="utf-8")}
    programs |= {".".join(path.parent.relative_to(folder).parts) for path in folder.glob("*/**/__main__.py")}
    assert listed <= programs
    assert {name.rpartition("_")[0] for name in programs - listed} <= listed, "the others are parts of a benchmark"


def test_the_gallery_prints_all_misses_and_fails_only_for_new_or_worse_ones(capsys):
    assert report_misses({}) == report_misses({"language-large: last": 0.025}) == 0
    assert "language-large: last by 2.5%" in capsys.readouterr().err
    assert report_misses({"language-large: last": 0.04}) == 1
    assert report_misses({"language-large: last": 0.025, "language-large: export": 0.025}) == 1
    assert report_misses({"dadao/outage/101": 0.0}) == 1, "a failed run of a documented case"


def test_swarm_state(tmp_path):
    week = swarm_state.Week(6, tmp_path, 1, 0.3)
    week.run(2)
    joining = swarm_state.newcomer(week)
    assert joining.members == week.sizes[-1].num_chains
    assert joining.entries == week.sizes[-1].num_entries
    spread = swarm_state.spreading(12, 120.0, 340, 800, 1)
    assert spread.changes
    assert 0 < spread.worst_intervals < spread.target_intervals


def test_membership():
    swarm = membership.Liveness(membership.links(12, 1))
    quiet, found = membership.quiet(swarm, 10.0), membership.detection(swarm, 2)
    assert quiet["messages_per_member_s"] > 0.5
    assert found["unnoticed"] == quiet["false_deaths_per_member_hour"] == 0
    assert membership.memory_bytes(20) > 20 * 300


def test_simulation_beside_other_libraries():
    row = simulation.measure(16, 2, "auto", "disturbed")
    assert row["node_rounds_per_cpu_s"] > 0
    theirs = {"decentralizepy": [{"nodes": 8, "node_rounds_per_cpu_s": 50.0}]}
    simulation.show([{**row, "times_decentralizepy": 2.0}], theirs, Console(quiet=True))
    with pytest.raises(SystemExit, match=r"decentralizepy: ModuleNotFoundError"):
        simulation.OTHERS["decentralizepy"](sys.executable)
