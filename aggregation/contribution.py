"""Contribution scores: how useful each neighbour's model is to the local node.

A node scores the models that it receives with its local data and model. `Ledger` turns these scores into smoothed
standings, which may set mixing weights or guide the choice of neighbours. Standings from other members are only advice
(`median_reputations`), because a peer that lies about models also lies about scores. `agreement` finds swapped labels.

`method.contribution` and the weights `contribution` turn off the all-reduce.
"""

import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from statistics import NormalDist
from typing import TYPE_CHECKING, Annotated, NamedTuple

import msgspec

from aggregation import Component, vector_pool
from aggregation.errors import NeedsError, ShapeError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.stats import require_finite
from aggregation.neighbourhood import Ctx, Evaluator, Inbox, Meta, Neighbourhood
from aggregation.store import Channel, Store, assign_columns, find_columns
from aggregation.weights.base import Weights, follows_scores
from topology.errors import BadParameterError
from topology.parameters import Parameters
from topology.registry import ComponentSpec, Registry

if TYPE_CHECKING:
    from aggregation.method import Method

# B nodes, K slots, W and D width of the model, P peers remembered, N samples, C classes or columns of a piece


class Contribution(ABC):
    """A deterministic score for each slot."""

    needs_data: bool = True
    """Whether the score evaluates models on local data."""
    needs_origin: bool = True
    """Whether the score depends on `origin`, which the caller then has to keep."""

    def score(self, h: Neighbourhood, origin: Tensor, ctx: Ctx) -> Tensor:
        """Return the scores, float64 [B, K]. Larger is better, and slots that are not ok get 0.

        Updates are measured from `origin` [B, W]: the local model before training, or a model that all nodes share.
        Raises `NeedsError` if the score needs losses and there is no evaluator. Raises `NotFiniteError` for NaN or
        infinity in a slot that is ok.
        """

        if origin.shape != h.own.shape:
            raise ShapeError(f"origin must be {tuple(h.own.shape)} as own, got {tuple(origin.shape)}")
        score_BK = self._score(h, origin, ctx)
        if not bool(score_BK.isfinite().all()):
            require_finite(h)
        return score_BK

    @abstractmethod
    def _score(self, h: Neighbourhood, origin: Tensor, ctx: Ctx) -> Tensor:
        """Compute the scores. NaN or infinity in a model must show in its score."""

    def _evaluator(self, ctx: Ctx) -> Evaluator:
        if ctx.eval is None:
            raise NeedsError(f"{type(self).__name__} judges models on data; the runtime has no evaluator")
        return ctx.eval


def losses(evaluator: Evaluator, h: Neighbourhood) -> Tensor:
    """Return the loss of each slot's model on local data, float64 [B, K]. Evaluates one model at a time."""
    b, k, _ = h.shape
    loss_BK = torch.zeros(b, k, dtype=torch.float64)
    for j in range(k):
        model_BW = filled(h, j)
        loss_BK[:, j] = evaluator.loss(model_BW[:, None])[:, 0].to(loss_BK)
    return loss_BK.masked_fill_(~h.meta.ok.cpu(), 0.0).to(h.meta.ok.device)


def filled(h: Neighbourhood, j: int, columns: slice = slice(None)) -> Tensor:
    """Return slot j's models at `columns`, [B, C], with local values for entries that did not arrive."""
    start, stop, _ = columns.indices(h.own.shape[1])
    if stop - start > CHUNK_ENTRIES and h.own.device.type == "cpu":  # a whole decoded slot would be a second copy
        model_BC = vector_pool.empty_like(h.own[:, columns])
        is_complete = h.cov is None and bool(h.meta.ok[:, j].all())
        for begin in range(start, stop, CHUNK_ENTRIES):
            end = min(begin + CHUNK_ENTRIES, stop)
            piece = slice(begin, end)
            piece_BC = h.v.slot(j, piece, h.own.device) if is_complete else filled(h, j, piece)
            model_BC[:, begin - start : end - start] = piece_BC
        return model_BC
    has_BC = h.meta.ok[:, j, None].to(h.own.device)
    if h.cov is not None:
        has_BC = has_BC & h.cov[:, j, columns].to(h.own.device)
    return h.v.slot(j, columns, h.own.device).where(has_BC, h.own[:, columns])


CHUNK_ENTRIES = 1 << 17


class Cosine(Contribution, Component):
    """Score a neighbour by the cosine between its update and the sum of all other updates, the local one included.

        s_j = ⟨D_j, D_{−j}⟩ / (‖D_j‖ ‖D_{−j}‖),   D_j = v_j − φ,   D_{−j} = (x − φ) + Σ_{k ≠ j} D_k

    φ is the model before the local steps. The score is in [−1, 1], and 0 if either vector is zero. It needs no data. It
    measures agreement, so it indicates quality only if the majority is good. A neighbour with rare data scores low.
    Cost: O(B·K·W), and each slot is read twice.
    Source: [Jiang et al. 2023, Fair Federated Medical Image Segmentation via Client Contribution Estimation].
    """

    needs_data = False

    def _score(self, h: Neighbourhood, origin: Tensor, ctx: Ctx) -> Tensor:
        return cosines(h, origin)


def cosines(h: Neighbourhood, origin_BW: Tensor) -> Tensor:
    """Return the cosine of each slot's update with the sum of all others', float64 [B, K]; 0 for slots not ok."""
    b, k, width = h.shape
    device = h.own.device
    inner_BK, own2_BK, rest2_BK = torch.zeros(3, b, k, dtype=torch.float64, device=device)
    columns = max(1, CHUNK_ENTRIES // max(1, b))
    for start in range(0, width, columns):
        piece = slice(start, min(start + columns, width))
        total_BC = h.own[:, piece].double() - origin_BW[:, piece].double()
        for j in range(k):
            total_BC += _update(h, origin_BW, j, piece)
        for j in range(k):
            d_BC = _update(h, origin_BW, j, piece)
            rest_BC = total_BC - d_BC
            inner_BK[:, j] += torch.linalg.vecdot(d_BC, rest_BC)
            own2_BK[:, j] += torch.linalg.vecdot(d_BC, d_BC)
            rest2_BK[:, j] += torch.linalg.vecdot(rest_BC, rest_BC)
    length_BK = (own2_BK * rest2_BK).sqrt()
    cosine_BK: Tensor = inner_BK / length_BK.masked_fill(length_BK == 0, torch.inf)
    return cosine_BK.to(h.meta.ok.device)


def _update(h: Neighbourhood, origin_BW: Tensor, j: int, piece: slice) -> Tensor:
    d_BC = filled(h, j, piece).double() - origin_BW[:, piece].double()
    return d_BC.masked_fill_(~h.meta.ok[:, j, None].to(d_BC.device), 0.0)


class SoloLoss(Contribution, Component):
    """Score a neighbour by the loss of its model on the local validation data.

        s_j = −L_i(v_j)

    This is fair among peers with similar data. A peer with different data looks bad, even if its model would help.
    Cost: K evaluations per node, memory for one model.
    Source: [Zhao et al. 2020, Shielding Collaborative Learning: Mitigating Poisoning Attacks through Client-Side
    Detection].
    """

    needs_origin = False

    def _score(self, h: Neighbourhood, origin: Tensor, ctx: Ctx) -> Tensor:
        return -losses(self._evaluator(ctx), h)


class FedCE(Contribution, Component):
    """Score a neighbour by both the direction of its update and the loss of its model.

        s_j = −(1 − cos(D_j, D_{−j})) · L_i(v_j)

    D_j is the update of j, and D_{−j} the sum of all other updates (see `cosine`). L_i(v_j) is the loss of j's model on
    the local validation data (see `solo-loss`). The score is at most 0. The paper evaluates the model of all other
    clients on the data of client j. A peer does not have that data, so the roles are swapped here. Cost: K evaluations
    per node and O(B·K·W).
    Source: [Jiang et al. 2023, Fair Federated Medical Image Segmentation via Client Contribution Estimation].
    """

    def _score(self, h: Neighbourhood, origin: Tensor, ctx: Ctx) -> Tensor:
        return -(1.0 - cosines(h, origin)) * losses(self._evaluator(ctx), h)


class LeaveOneOut(Contribution, Component):
    """Score a neighbour by how much the local validation loss rises if the mean leaves it out.

        s_j = L_i(m_{−j}) − L_i(m),   m = x + Σ_k w_k (v_k − x),   m_{−j} = x + Σ_{k ≠ j} w_k (v_k − x) / (1 − w_j)

    w are the mixing weights, and x is the local model. A positive score means that j helps. The score measures only the
    gain over the other neighbours, so two equal neighbours both score low. A few hundred samples give a noisy score, so
    average it over rounds. A neighbour that has all the weight is compared with the local model. Cost: K + 1
    evaluations per node, O(B·K·W), memory for two models.
    Source: [Wang et al. 2020, A Principled Approach to Data Valuation for Federated Learning: the leave-one-out
    baseline]; [Cook 1977, Detection of Influential Observation in Linear Regression].
    """

    needs_origin = False

    def _score(self, h: Neighbourhood, origin: Tensor, ctx: Ctx) -> Tensor:
        evaluator = self._evaluator(ctx)
        b, k, _ = h.shape
        w_BK = h.meta.w.masked_fill(~h.meta.ok, 0.0).to(h.own.device, h.own.dtype)
        sum_BW = torch.zeros_like(h.own)
        for j in range(k):
            sum_BW += w_BK[:, j, None] * (filled(h, j) - h.own)
        whole_B = evaluator.loss((h.own + sum_BW)[:, None])[:, 0].double()
        score_BK = torch.zeros(b, k, dtype=torch.float64, device=whole_B.device)
        for j in range(k):
            rest_BW = sum_BW - w_BK[:, j, None] * (filled(h, j) - h.own)
            left_B1 = 1.0 - w_BK[:, j, None]
            scale_B1 = torch.where(left_B1 > 1e-6, 1.0 / left_B1.clamp_min(1e-6), 0.0)
            score_BK[:, j] = evaluator.loss((h.own + scale_B1 * rest_BW)[:, None])[:, 0].double() - whole_B
        return score_BK.to(h.meta.ok.device).masked_fill_(~h.meta.ok, 0.0)


MIN_SAMPLES = 5
"""Local samples that a class needs to be compared with other classes."""
MAX_CLASSES = 20
"""Number of classes that are compared, the most frequent local ones."""
CHANCE = 0.01
"""Probability that a random model seems to fit the labels, or to contradict them."""


class LabelAgreement(NamedTuple):
    """Kendall's S between a model and labels, in standard errors: 0 for labels drawn at random."""

    errors: float
    classes: tuple[int, ...] = ()
    """The two classes that agree least; empty for regression."""
    num_compared: int = 1
    """Number of pairs of classes that were compared."""

    @property
    def limit(self) -> float:
        """The significance threshold for `errors`, in either direction."""
        return NormalDist().inv_cdf(1.0 - CHANCE / self.num_compared)

    @property
    def fits(self) -> bool:
        """Whether the model predicts these labels significantly better than chance."""
        return self.errors > self.limit

    @property
    def contradicts(self) -> bool:
        """Whether the model puts labels in the wrong order."""
        return self.errors < -self.limit


def agreement(scores_NC: Tensor, labels_N: Tensor) -> LabelAgreement | None:
    """Return how well a model's scores agree with the labels, or None if there is nothing to compare.

    For each pair of classes a and b, the samples are sorted by score_a − score_b. A good model puts the samples of a
    first. A model that learned a and b swapped puts those of b first. Class sizes do not matter, so they may differ
    between devices. The pair that agrees least counts. For regression, samples are sorted by the prediction.
    Cost O(N²) for two classes. Source: [Kendall 1938, A New Measure of Rank Correlation].
    """
    found = [(_kendall(given_N, truth_N), classes) for classes, given_N, truth_N in _orders(scores_NC, labels_N)]
    if not found:
        return None
    errors, classes = min(found)
    return LabelAgreement(errors, classes, len(found))


def suspect_labels[Peer: str](found: Mapping[Peer, LabelAgreement]) -> tuple[bool, tuple[Peer, ...]]:
    """Return whether the local labels may be wrong, and which neighbours' labels may be wrong.

    The local labels are suspect if most of the neighbours' models contradict them. Otherwise each contradicting
    neighbour is suspect, unless fewer models fit than contradict. Data that merely differ give a model that fits less
    well but does not contradict. With more than two classes no neighbour is suspect, because a device may lack some
    classes, and its model may rank those in any order.
    """
    wrong = tuple(peer for peer, one in found.items() if one.contradicts)
    if 2 * len(wrong) > len(found):
        return True, ()
    are_clear = sum(one.fits for one in found.values()) >= len(wrong)
    return False, tuple(peer for peer in wrong if are_clear and found[peer].num_compared == 1)


def _orders(scores_NC: Tensor, labels_N: Tensor) -> Iterator[tuple[tuple[int, ...], Tensor, Tensor]]:
    """Yield each comparison: its classes, the samples' values by the model, and their values by the labels."""
    if labels_N.is_floating_point():
        if len(labels_N) >= 2 * MIN_SAMPLES and labels_N.min() < labels_N.max():
            yield (), scores_NC.reshape(len(labels_N)), labels_N
        return
    labels_N = labels_N.long()
    counts_C = labels_N[labels_N >= 0].bincount()
    common = [c for c in counts_C.argsort(descending=True, stable=True).tolist() if counts_C[c] >= MIN_SAMPLES]
    for a, b in combinations(sorted(common[:MAX_CLASSES]), 2):
        rows_N = (labels_N == a) | (labels_N == b)
        yield (a, b), scores_NC[rows_N, a] - scores_NC[rows_N, b], labels_N[rows_N] == a


def _kendall(given_N: Tensor, truth_N: Tensor) -> float:
    """Return Kendall's S of two rankings in standard errors. Ties count as 0."""
    n = len(truth_N)
    if truth_N.dtype == torch.bool:  # only the pairs of different classes count
        signs = (given_N[truth_N, None] - given_N[~truth_N]).sign()
        return float(signs.sum()) / math.sqrt(signs.numel() * (n + 1) / 3)
    truth_N = truth_N.double()
    signs_NN = (given_N[:, None] - given_N).sign() * (truth_N[:, None] - truth_N).sign()
    equal_N = (truth_N[:, None] == truth_N).sum(dim=1)
    variance = (n * (n - 1) * (2 * n + 5) - ((equal_N - 1) * (2 * equal_N + 5)).sum()) / 18
    return float(signs_NN.sum() / 2 / variance.sqrt())


ENOUGH = 4
"""A rater has its full weight once this number of members have scored it."""


def median_reputations(opinions: Mapping[str, Mapping[str, float]]) -> dict[str, float]:
    """Return, for each member, the weighted median of the standings that other members give it.

        worth_j = median of s_ij over raters i ≠ j, i with weight 1 + min(4, number of others that score i)

    `opinions[i][j]` is the standing s_ij in [0, 1] that i gives to j (see `Ledger`). Judges with less than half of the
    weight cannot move a median out of the range of the other raters. An unscored rater has a fifth of the full weight.
    This does not help in an open swarm where most members are fake.
    Cost O(n log n) for n opinions.
    """
    known = Counter(peer for rater, given in opinions.items() for peer in given if peer != rater)
    received: dict[str, list[tuple[float, int]]] = {}
    for rater, given in opinions.items():
        for peer, standing in given.items():
            if peer != rater:
                received.setdefault(peer, []).append((standing, 1 + min(ENOUGH, known[rater])))
    return {peer: _median(weighted) for peer, weighted in received.items()}


def _median(weighted: Iterable[tuple[float, int]]) -> float:
    """Return the weighted median, or the mean of two values if it falls exactly between them."""
    values = sorted(weighted)
    half, below = sum(weight for _, weight in values) / 2, 0
    for place, (value, weight) in enumerate(values):
        below += weight
        if below > half:
            return value
        if below == half:
            return (value + values[place + 1][0]) / 2
    raise ValueError("a median needs a value")


LEAST = 1e-3
"""Smallest weight factor. It is above 0, so that a neighbour with a bad standing can recover."""


class ContributionWeights(Component):
    """Weigh each neighbour by its local contribution score, relative to the other neighbours.

        max(10⁻³, (2 s_j)^a)

    s_j in [0, 1] is the smoothed standing of j. It is ½ for an average or unscored peer, which gives the factor 1.
    Alone this factor tilts a uniform mean, and in a `product` it tilts `metropolis`. `method.contribution` must name
    the score. It assumes that local data are a fair test. If data differ much, peers with rare data lose weight, and a
    peer with wrong labels computes wrong scores. `leave-one-out` favours the neighbour that a peer already follows,
    even a bad one, so `fedce` is safer. Cost: O(B·K·P) for P remembered peers.
    Source: weights by contribution in [Jiang et al. 2023, Fair Federated Medical Image Segmentation via Client
    Contribution Estimation]; the formula is this project's own.
    """

    follows_scores = True

    is_discount = True

    class Config(Parameters, frozen=True):
        exponent: Annotated[float, msgspec.Meta(ge=0, le=100)] = 2.0
        """a in (2 s)^a. Larger: the best neighbours get nearly all the weight, and the others' data is lost. 0: scores
        do not matter."""

    config: Config

    def factor(self, meta: Meta, st: Store | None, ctx: Ctx) -> Tensor:
        if st is None:
            return torch.ones(meta.shape, dtype=torch.float64, device=meta.ok.device)
        return (2.0 * slot_reputations(st, meta).nan_to_num(0.5)).pow(self.config.exponent).clamp_min(LEAST)


registry: Registry[Contribution] = Registry(
    "contribution score",
    "murmuration.contribution",
    {
        "cosine": "aggregation.contribution:Cosine",
        "fedce": "aggregation.contribution:FedCE",
        "leave-one-out": "aggregation.contribution:LeaveOneOut",
        "solo-loss": "aggregation.contribution:SoloLoss",
    },
)


TABLE = "contribution"
ORIGIN, DUE, REPUTATION, COUNT = f"{TABLE}.origin", f"{TABLE}.due", f"{TABLE}.standing", f"{TABLE}.count"
PEERS = 64
"""P: roughly the number of peers that a node mixes with over some time. Each takes 32 bytes of state."""
NEWEST = 0.2
"""Smallest weight of the newest score in a standing, which so reflects about five scores."""


@dataclass(frozen=True)
class Ledger:
    """Score the neighbours once in `every` rounds, and keep a smoothed standing for each.

        s_j ← s_j + max(a, 1/n) (r_j − s_j),   r_j = (number of other neighbours whose score is lower) / (K − 1)

    n counts the scores of j, and a = 0.2. An equal score counts as half a lower one. Standings are in [0, 1], and an
    average neighbour has ½. So they are comparable between scores and between judges with different data. A single
    neighbour is not scored. Scores use a uniform mean, so they do not depend on the weights that may follow them.
    """

    score: Contribution
    every: int = 5

    def begin(self, st: Store) -> None:
        """Save the model before the local steps, if the score measures updates from there."""
        if self.score.needs_origin:
            st[ORIGIN] = st["x"].clone()

    def update(self, st: Store, inbox: Inbox, ctx: Ctx) -> None:
        """Score the received models, for the nodes whose next scoring is due."""
        ok_BK = inbox.meta.ok
        t_B = ctx.t.to(ok_BK.device)
        due_B = st.state(DUE, t_B)
        num_received_B = ok_BK.sum(dim=1)
        judges_B = (t_B >= due_B) & (num_received_B > 1)
        if not bool(judges_B.any()):
            return
        w_BK = (1.0 / (1.0 + num_received_B.double()))[:, None].where(ok_BK, 0.0)
        neighbourhood = replace(inbox, meta=inbox.meta.weighed(w_BK)).neighbourhood("x", st["x"])
        origin_BD = st.state(ORIGIN, st["x"]) if self.score.needs_origin else st["x"]
        score_BK = self.score.score(neighbourhood, origin_BD, ctx).masked_fill(~ok_BK, torch.nan)
        judges_B &= score_BK.isfinite().any(dim=1)  # a node without local data cannot score
        due_B[judges_B] = t_B[judges_B] + self.every
        self._note(st, replace(inbox.meta, ok=ok_BK & judges_B[:, None]), _ranked(score_BK, ok_BK), t_B)

    def _note(self, st: Store, meta: Meta, rank_BK: Tensor, t_B: Tensor) -> None:
        column_BK, known_BK, new_BK = assign_columns(st, TABLE, meta, t_B, PEERS)
        like_BP = rank_BK.new_zeros(len(rank_BK), PEERS)
        standing_BP, count_BP = st.state(REPUTATION, like_BP), st.state(COUNT, like_BP.long())
        row, slot = known_BK.nonzero(as_tuple=True)
        where = (row, column_BK[row, slot])
        count = count_BP[where].masked_fill(new_BK[row, slot], 0) + 1
        share = (1.0 / count).clamp_min(NEWEST)  # the first score overwrites the column
        standing_BP[where] += share * (rank_BK[row, slot] - standing_BP[where])
        count_BP[where] = count


def with_scoring(method: Method, score: ComponentSpec | None, every: int) -> Method:
    """Return `method` with a ledger for `score`, if one is given. Raises `ComponentError`, as `check_scoring` does."""
    check_scoring(method.algorithm.channels, method.weights, has_score=score is not None)
    return method if score is None else replace(method, ledger=Ledger(registry.build(score.name, score.params), every))


def check_scoring(channels: Sequence[Channel], weights: Weights, *, has_score: bool) -> None:
    """Raise `BadParameterError` if the weights need a missing score, or if messages have no model to score."""
    if follows_scores(weights) and not has_score:
        raise BadParameterError("these weights follow contribution scores: name one in method.contribution")
    if has_score and not any(channel.name == "x" and channel.every == 1 for channel in channels):
        raise BadParameterError("contribution scores judge models, and the algorithm does not send any each time")


def slot_reputations(st: Store, meta: Meta) -> Tensor:
    """Return the standing of the peer in each slot, float64 [B, K] in [0, 1]; NaN if it has none yet."""
    like_BP = torch.empty(len(meta.ok), PEERS, dtype=torch.float64, device=meta.ok.device)
    column_BK, known_BK, _ = find_columns(st, TABLE, meta, PEERS)
    return st.state(REPUTATION, like_BP).gather(1, column_BK).masked_fill(~known_BK, torch.nan)


def _ranked(score_BK: Tensor, ok_BK: Tensor) -> Tensor:
    """Return the share of a node's other slots that have a lower score. NaN ranks lowest."""
    score_BK = score_BK.nan_to_num(nan=-torch.inf, neginf=-torch.inf, posinf=torch.inf)
    beats_BKK = (score_BK[:, :, None] > score_BK[:, None, :]).double()
    equals_BKK = (score_BK[:, :, None] == score_BK[:, None, :]).double()
    others_B1 = (ok_BK.sum(dim=1, keepdim=True) - 1).clamp_min(1)
    lower_BK = ((beats_BKK + equals_BKK / 2) * ok_BK[:, None, :]).sum(dim=2) - 0.5  # a slot ties with itself
    return (lower_BK / others_B1).clamp(0.0, 1.0)
