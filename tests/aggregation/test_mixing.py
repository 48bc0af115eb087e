"""The linear rule and its weights against frozen vectors and against what the papers promise."""

import json
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from aggregation.errors import NeedsError
from aggregation.mixers import registry as mixers
from aggregation.mixers.stats import Stats, stats_of
from aggregation.neighbourhood import Ctx, Gathered, Meta, Neighbourhood, VectorValues
from aggregation.weights import registry as weights
from aggregation.weights.base import weigh
from tests.aggregation.mixers.one_node import NO_CONTEXT
from tests.conformance.cases import case, space
from topology.errors import BadParameterError
from topology.families import registry as families
from topology.graph import Graph

GOLDEN = Path(__file__).parents[1] / "golden"
GOSSIP = json.loads((GOLDEN / "gossip_matrix.json").read_text())
DECAVG = json.loads((GOLDEN / "decavg.json").read_text())
GRAPHS = {c["name"]: Graph.from_edges(range(c["n"]), map(tuple, c["edges"])) for c in GOSSIP["metropolis"]}


def context(graph):
    n = len(graph)
    blank = torch.zeros(n, dtype=torch.float64)
    degrees = torch.tensor([graph.degree(node) for node in graph.nodes])
    return Ctx(t=torch.zeros(n).long(), now=blank, lr=blank, neighbours=degrees, space=space(1), rng=None)


def gossip(graph, x, rule="metropolis", lost=()):
    """One mixing step of all nodes 0..n-1 at once, as a simulator does it; `lost` are (receiver, sender) pairs."""
    slots = max(graph.degree(node) for node in graph.nodes)
    ids = torch.zeros(len(graph), slots, dtype=torch.int64)
    ok = torch.zeros(len(graph), slots, dtype=torch.bool)
    degree = torch.ones_like(ids)
    for node in graph.nodes:
        for k, other in enumerate(graph.neighbours(node)):
            ids[node, k], ok[node, k], degree[node, k] = other, (node, other) not in lost, graph.degree(other)
    ctx = context(graph)
    meta = weigh(weights.build(rule), Meta.of(ok, ids=ids, degree=degree), None, ctx)
    return mixers.build("linear")(Neighbourhood(x, Gathered(x, ids), meta), ctx)


@pytest.mark.parametrize("name", GRAPHS)
def test_gossip_is_the_golden_matrix(name):
    graph = GRAPHS[name]
    case = next(c for c in GOSSIP["metropolis"] if c["name"] == name)
    columns = gossip(graph, torch.eye(len(graph), dtype=torch.float64))
    torch.testing.assert_close(columns, torch.tensor(case["W"], dtype=torch.float64), rtol=0, atol=1e-12)


@pytest.mark.parametrize("steps", [1, 2, 4])
def test_repeated_gossip_is_the_golden_trace(steps):
    x = torch.tensor(GOSSIP["mgs"]["X"])
    for _ in range(steps):
        x = gossip(GRAPHS["ring16"], x)
    torch.testing.assert_close(x, torch.tensor(GOSSIP["mgs"]["out"][f"Q{steps}"]), rtol=0, atol=1e-6)
    distance = (x - x.mean(0)).square().sum(1).mean()
    assert distance.item() == pytest.approx(GOSSIP["mgs"]["consensus"][f"Q{steps}"], abs=1e-5)


def test_the_weight_of_a_missing_neighbour_stays_with_oneself():
    row = GOSSIP["missing_neighbour_row"]
    names = list(row["nb"])
    ok = torch.tensor([[name in row["received"] for name in names]])
    w = torch.tensor([list(row["nb"].values())], dtype=torch.float64) * ok
    one_hot = torch.eye(1 + len(names), dtype=torch.float64)
    mixed = mixers.build("linear")(Neighbourhood.dense(one_hot[:1], one_hot[None, 1:], Meta.of(ok, w=w)), NO_CONTEXT)
    expected = [row["add_missing_to_self"].get(name, 0.0) for name in ["self", *names]]
    assert mixed[0].tolist() == pytest.approx(expected, abs=1e-12)


@pytest.mark.parametrize("golden", [c for c in DECAVG["cases"] if c["policy"] == "uniform"], ids=lambda c: c["note"])
def test_uniform_weights_are_the_golden_average_over_whom_one_heard(golden):
    x = torch.tensor(DECAVG["X"], dtype=torch.float64)
    neighbours = golden["neighbours"]
    hood = Neighbourhood.single(x[golden["own"]], [x[j] for j in neighbours], Meta.single(neighbours))
    ctx = Ctx.single(t=0, lr=0.1, neighbours=9, space=space(4), rng=None)
    meta = weigh(weights.build("uniform"), hood.meta, None, ctx)
    mixed = mixers.build("linear")(Neighbourhood.single(hood.own[0], [x[j] for j in neighbours], meta), ctx)
    assert mixed[0].tolist() == pytest.approx(golden["output"], abs=1e-12)


@given(seed=st.integers(0, 2**32), n=st.integers(2, 12), family=st.sampled_from(["ring", "regular", "erdos-renyi"]))
def test_metropolis_gossip_keeps_the_mean_and_shrinks_the_spread_even_when_messages_are_lost_both_ways(seed, n, family):
    graph = families.build(family, {"p": 0.6} if family == "erdos-renyi" else None).build(range(n), seed)
    if not graph.edges:
        return
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(n, 5, generator=generator, dtype=torch.float64)
    lost = {pair for i, (a, b) in enumerate(graph.edges) if i % 3 == 0 for pair in ((a, b), (b, a))}
    mixed = gossip(graph, x, lost=lost)
    torch.testing.assert_close(mixed.mean(0), x.mean(0), rtol=0, atol=1e-12)
    assert mixed.var(0).sum() <= x.var(0).sum() + 1e-12


def test_metropolis_counts_more_slots_than_neighbours_as_the_degree():
    ctx = Ctx.single(t=0, lr=0.1, neighbours=1, space=space(1), rng=None)
    w = weigh(weights.build("metropolis"), Meta.single(range(4), degree=[1] * 4), None, ctx).w
    assert w.tolist() == [[0.2] * 4]


def test_age_discounts_by_the_formula_and_the_rest_stays_with_oneself():
    ctx = Ctx.single(t=0, lr=0.1, neighbours=2, space=space(1), rng=None)
    factors = [{"name": "metropolis"}, {"name": "age", "exponent": 0.5}]
    meta = Meta.single([0, 1, 2], degree=[2, 2, 2], age=[0, 3, -1])
    w = weigh(weights.build("product", {"factors": factors}), meta.slots(torch.tensor([0, 1])), None, ctx).w
    assert w[0].tolist() == pytest.approx([1 / 3, 1 / 6])
    assert weights.build("age").factor(meta, None, ctx)[0, 2] == 1.0


@pytest.mark.parametrize(
    ("factors", "message"),
    [
        ([{"name": "metropolic"}], "did you mean 'metropolis'"),
        ([{"name": "age", "exponnent": 1}], "did you mean 'exponent'"),
        ([{"name": "age", "exponent": -1}], "exponent"),
        ([{"exponent": 1}], "needs a name"),
        ([], "length"),
    ],
)
def test_a_product_finds_typos_in_its_factors(factors, message):
    with pytest.raises(BadParameterError, match=message):
        weights.check("product", {"factors": factors})


def test_a_sum_above_one_is_a_mean_with_oneself():
    ctx = Ctx.single(t=0, lr=0.1, neighbours=3, space=space(1), rng=None)
    w = weigh(weights.build("age"), Meta.single([0, 1, 2]), None, ctx).w
    assert w.tolist() == [[0.25] * 3]


def test_gram_statistics_stay_sharp_where_models_are_close():
    """Zero-origin float32 distances are wrong by 210 % at a spread of 1e-3; these are not."""
    c = case(spread=1e-3, width=5000)
    c.v[~c.meta.ok] = torch.nan
    s = stats_of(c.neighbourhood(), frozenset({"gram", "norm"}))
    everyone = torch.cat([c.own[:, None], c.v], dim=1).double()
    exact = torch.cdist(everyone, everyone, compute_mode="donot_use_mm_for_euclid_dist").square()
    ok = torch.nn.functional.pad(c.meta.ok, (1, 0), value=True)
    both = ok[:, :, None] & ok[:, None, :]
    distance = s.distance2()
    off = both & ~torch.eye(5, dtype=torch.bool)
    assert (distance[off] / exact[off] - 1).abs().max() < 1e-3
    assert torch.isinf(distance[~both]).all()
    assert torch.allclose(s.norm2, s.gram.diagonal(dim1=1, dim2=2)[:, 1:])


def test_needs_that_nobody_provides_are_named():
    c = case()
    with pytest.raises(NeedsError, match="entropy"):
        stats_of(c.neighbourhood(), frozenset({"entropy"}))
    with pytest.raises(NeedsError, match="gram"):
        Stats(c.meta).distance2()


class Watched(VectorValues):
    """Remembers the longest piece that was asked for."""

    longest = 0

    def slot(self, k, columns, device):
        self.longest = max(self.longest, len(range(*columns.indices(self.shape[2]))))
        return super().slot(k, columns, device)


def test_mixing_reads_memory_mapped_files_piece_by_piece(tmp_path):
    width = 300_000
    vectors = []
    for k in range(3):
        path = tmp_path / f"{k}.bin"
        torch.full((width,), float(k)).numpy().tofile(path)
        vectors.append(torch.from_file(str(path), size=width, dtype=torch.float32))
    meta = Meta.single(range(3)).weighed(torch.full((1, 3), 0.25, dtype=torch.float64))
    values = Watched(vectors, width)
    mixer = mixers.build("linear")
    mixed = mixer(Neighbourhood(torch.full((1, width), 3.0), values, meta), NO_CONTEXT)
    assert torch.equal(mixed, torch.full((1, width), 1.5))
    assert values.longest <= mixer.chunk_entries < width
