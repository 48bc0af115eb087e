"""Tensors in files, and the precision of computations."""

import pytest
import torch

from aggregation.mixers import registry
from aggregation.mixers.aggregate import aggregate
from aggregation.neighbourhood import Meta, Neighbourhood, VectorValues
from benchmarks.measuring import forget_peak, peak_bytes, resident_bytes
from peer.store.tensor_file import snapshot_size
from peer.system.atomic import atomic_write
from peer.train import tensors
from peer.train.tensors import Snapshots, distances, map_snapshot, tensor_file
from tests.aggregation.mixers.one_node import NO_CONTEXT

CPU = torch.device("cpu")


def write(folder, vectors):
    paths = []
    for i, vector in enumerate(vectors):
        paths.append(folder / f"{i}.safetensors")
        atomic_write(paths[-1], tensor_file({"x": vector}).write)
        assert paths[-1].stat().st_size == snapshot_size(len(vector))
    return paths


@pytest.mark.parametrize("width", [1, 7, 1000, 5000])
def test_they_are_what_the_files_hold_in_any_order_of_reading(tmp_path, width):
    vectors = torch.randn(3, width, generator=torch.Generator().manual_seed(0))
    paths = write(tmp_path, vectors)
    snapshots = Snapshots(paths, width)
    assert snapshots.shape == (1, 3, width)
    kept = [snapshots.slot(1, slice(start, start + 900), CPU) for start in (900, 0, 1800, 0)]
    for start, piece in zip((900, 0, 1800, 0), kept, strict=True):
        assert torch.equal(piece[0], vectors[1, start : start + 900])
    assert torch.equal(snapshots.columns(slice(0, 5)).slot(2, slice(0, 5), CPU)[0], vectors[2, :5])
    assert all(torch.equal(map_snapshot(path, width), vector) for path, vector in zip(paths, vectors, strict=True))
    own = torch.zeros(width)
    assert distances(own, snapshots) == pytest.approx(vectors.double().norm(dim=1).tolist())


def test_the_distance_of_large_models_is_estimated_by_a_part_of_them(monkeypatch):
    x, v = torch.randn(2, 1_000_000, generator=torch.Generator().manual_seed(0))
    exact = distances(x, VectorValues([v], len(v)))
    monkeypatch.setattr(tensors, "MANY_ENTRIES", 1000)
    assert distances(x, VectorValues([v], len(v))) == pytest.approx(exact, rel=0.01)
    assert distances(x, VectorValues([v], len(v))) != exact


def test_no_neighbours(tmp_path):
    assert distances(torch.zeros(4), Snapshots([], 4)) == []


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("rule", "params"), [("linear", {}), ("krum", {"f": 1}), ("median", {})])
def test_mixing_files_takes_memory_for_pieces_only(tmp_path, rule, params):
    vectors = torch.randn(6, 3_000_000, generator=torch.Generator().manual_seed(0))
    mixer = registry.build(rule, params)
    expected = aggregate(mixer, vectors)
    paths = write(tmp_path, vectors[1:])
    meta = Meta.single(range(1, 6)).weighed(torch.full((1, 5), 1 / 6, dtype=torch.float64))
    hood = Neighbourhood(vectors[:1], Snapshots(paths, 3_000_000), meta)
    forget_peak()
    before = resident_bytes()
    mixed = mixer(hood, NO_CONTEXT)
    rise = peak_bytes() - before
    assert torch.equal(mixed[0], expected)
    assert rise < 12e6 + 20e6, "the result, and pieces; five neighbours are 60 MB"
