"""Two ways to reuse a rule: `aggregate` calls it on plain vectors, and `Premixed` runs it after pre-aggregations."""

from dataclasses import replace
from functools import lru_cache
from typing import Annotated, Any

import msgspec

from aggregation.errors import ShapeError, build_nested, check_nested
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers import registry as mixers
from aggregation.mixers.base import CoefMixer, CoordMixer, Mixer
from aggregation.mixers.premix import Shortening
from aggregation.mixers.premix import registry as premixes
from aggregation.mixers.stats import Stats, require_finite
from aggregation.neighbourhood import Ctx, Gathered, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from topology.errors import BadParameterError
from topology.parameters import Parameters

# N vectors, D entries of each, B nodes, K slots, M = K + 1 with the local vector first


def aggregate(mixer: Mixer, vectors_ND: Tensor, own: int = 0, ctx: Ctx | None = None) -> Tensor:
    """Mix N vectors as the node with `vectors_ND[own]` would on a complete graph, and return the result [D].

    Example: `aggregate(registry.build("krum", {"f": 1}), vectors)`. The weights are 1/N, and no gradient flows back.
    This function is stricter than a swarm. Before any work it raises `ShapeError` unless the input is a floating
    [N, D], and `ConditionError` unless the rule's guarantee holds for N vectors. It raises `NotFiniteError` for NaN or
    infinity. After `peer.system.native.speed_up_mixing()`, C code gives the same result faster.
    """

    if not isinstance(vectors_ND, torch.Tensor):
        raise ShapeError(f"vectors must be a tensor [N, D], got a {type(vectors_ND).__name__}")
    if vectors_ND.ndim != 2 or not vectors_ND.is_floating_point():
        raise ShapeError(f"vectors must be a floating [N, D], got {vectors_ND.dtype} {tuple(vectors_ND.shape)}")
    if vectors_ND.requires_grad:
        vectors_ND = vectors_ND.detach()
    n, width = vectors_ND.shape
    if not isinstance(own, int) or not 0 <= own < n:
        raise ShapeError(f"own must be the number of one of the {n} vectors, got {own}")
    mixer.require(n)
    meta, usual = _complete_graph(n, own, width)
    h = Neighbourhood(vectors_ND[own : own + 1], Gathered(vectors_ND, meta.ids), meta)
    if not isinstance(mixer, (CoefMixer, CoordMixer)):  # these two check their sums themselves
        require_finite(h)
    return mixer(h, ctx or usual)[0]


@lru_cache(maxsize=64)
def _complete_graph(n: int, own: int, width: int) -> tuple[Meta, Ctx]:
    """Return the slots and the default context of `aggregate`. Building them takes longer than mixing short vectors."""
    meta = Meta.single([i for i in range(n) if i != own], degree=[n - 1] * (n - 1))
    space = ParamSpace([Segment("all", 0, (width,), "weight")])
    ctx = Ctx.single(t=0, lr=0.0, neighbours=n - 1, space=space, rng=rows_rng(0, "aggregate", [own], [0]))
    return meta.weighed(torch.full(meta.shape, 1 / n, dtype=torch.float64)), ctx


class Premixed(CoefMixer):
    """Apply pre-aggregations to all vectors of the neighbourhood, the local one included, and then a robust rule.

        z' = A_p ⋯ A_1 z,   x_i ← x'_i + Σ_j a_j (z'_j − x'_i),   a = rule(G')

    A_1 … A_p are the matrices of the pre-aggregations, in the given order. Each is computed from the Gram matrix after
    the previous one: G' = D G Dᵀ, where D is A with its first row subtracted from every row. The rule's coefficients
    b = (1 − Σ a_j, a) are mapped back as Aᵀb. So no intermediate vector is built, and the data are read only twice. For
    the same reason, rules that need losses or the norm of the local model cannot be used. The rule gets the mixing
    weights, or uniform weights after bucketing. Assumptions, and the result with too few neighbours, are those of the
    parts. In a swarm file:
    `mixer = { name = "premixed", pre = [{ name = "nnm", f = 2 }], rule = { name = "geometric-median" } }`.
    Cost: O(K²·W), and O(K³) per pre-aggregation.
    Source: [Allouah et al. 2023, Fixing by Mixing: A Recipe for Optimal Byzantine ML under Heterogeneity].
    """

    class Config(Parameters, frozen=True):
        pre: Annotated[tuple[dict[str, Any], ...], msgspec.Meta(min_length=1, max_length=8)]
        """Tables, each with the `name` of a pre-aggregation and its parameters. They are applied in this order."""
        rule: dict[str, Any]
        """Table with the `name` of a coefficient rule and its parameters."""

        def __post_init__(self) -> None:
            for table in self.pre:
                check_nested(premixes, table)
            _check_rule(self.rule)

    def __init__(self, config: Config) -> None:

        self.config = config
        self._pre = [build_nested(premixes, table) for table in config.pre]
        rule = build_nested(mixers, config.rule)
        assert isinstance(rule, CoefMixer)
        _require_distances_only(rule.needs, config.rule["name"])  # a composition sets `needs` on the instance
        self._rule = rule
        is_gram_needed = bool(rule.needs) or any(pre.needs for pre in self._pre[1:])
        self.needs = self._pre[0].needs | (frozenset({"gram"}) if is_gram_needed else frozenset())

    @property
    def neighbours_to_protect(self) -> int:
        return self._rule.neighbours_to_protect

    def require(self, num_vectors: int) -> None:
        for pre in self._pre:
            num_vectors = pre.require(num_vectors)
        self._rule.require(num_vectors)

    def coef(self, s: Stats, ctx: Ctx) -> Tensor:
        if not self._rule.needs and len(self._pre) == 1 and isinstance(self._pre[0], Shortening):
            return self._rule.coef(Stats(s.meta), ctx) * self._pre[0].shares(s)  # the same bits, without a matrix
        stats = s if s.gram is None else replace(s, norm2=torch.diagonal(s.gram, dim1=1, dim2=2)[:, 1:])
        matrices = []
        for pre in self._pre:
            matrices.append(pre.matrix(stats, ctx))
            is_last = len(matrices) == len(self._pre)
            if is_last and not self._rule.needs:
                stats = Stats(stats.meta)  # the rule reads no distances
            stats = _after(stats, matrices[-1], keeps_slots=pre.keeps_slots)
        a_BK = self._rule.coef(stats, ctx).where(stats.meta.ok, 0.0)
        b_B1M = torch.cat([1.0 - a_BK.sum(dim=1, keepdim=True), a_BK], dim=1).unsqueeze(1)
        for a_BMM in reversed(matrices):
            b_B1M = b_B1M.bmm(a_BMM)
        return b_B1M[:, 0, 1:]


def _check_rule(table: dict[str, Any]) -> None:

    check_nested(mixers, table)
    rule = mixers.piece(table["name"])
    _require_distances_only(rule.needs if issubclass(rule, CoefMixer) else None, table["name"])


def _require_distances_only(needs: frozenset[str] | None, name: str) -> None:
    """Raise `BadParameterError` unless the rule needs only distances. `needs` is None if it is no `CoefMixer`."""
    if needs is None or needs & {"loss", "own_norm"}:
        raise BadParameterError(
            f"rule must be a mixer that needs only distances (no coordinates, losses or norm of its own), got {name!r}"
        )


def _after(s: Stats, a_BMM: Tensor, *, keeps_slots: bool) -> Stats:
    """Return the statistics of the vectors A z around the new local vector, derived from the Gram matrix."""
    ok_BM = a_BMM.sum(dim=2) > 0.5  # rows sum to 1 or to 0
    ok_BK = ok_BM[:, 1:]
    if keeps_slots:
        meta = s.meta if torch.equal(ok_BK, s.meta.ok) else replace(s.meta, ok=ok_BK)
    else:
        ids_BK = torch.arange(1, ok_BM.shape[1], device=ok_BM.device).expand_as(ok_BK)
        meta = replace(s.meta, ok=ok_BK, ids=ids_BK, w=ok_BK / ok_BM.sum(dim=1, keepdim=True, dtype=torch.float64))
    if s.gram is None:
        return Stats(meta)
    move_BMM = (a_BMM - a_BMM[:, :1]).masked_fill(~ok_BM[:, :, None], 0.0)
    gram_BMM = move_BMM @ s.gram @ move_BMM.transpose(1, 2)
    norm2_BK = torch.diagonal(gram_BMM, dim1=1, dim2=2)[:, 1:].clamp_min(0.0)
    return replace(s, meta=meta, gram=gram_BMM, norm2=norm2_BK)
