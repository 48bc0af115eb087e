"""Splits a data set among devices. A split depends only on labels and seed, so each device computes its share.

Every sample is in exactly one share. With `split`, the sizes of the shares differ by at most one.

Shapes: N samples, P shares, C labels, G groups.
"""

from typing import Literal

import numpy as np
from numpy.typing import NDArray

from peer.config.peer_file import DataSettings
from peer.errors import TrainerError
from peer.train.data.sample_lists import read_sample_indices

_PUBLIC_SEED = 2024

Labels = NDArray[np.int64]
Indices = NDArray[np.int64]


def own_share(labels: Labels, settings: DataSettings, num_public: int = 0) -> Indices:
    """Return the sorted indices of share `settings.index` of `settings.of`, or those in the file `settings.samples`.

    No share has any of the `num_public` public samples. Raises `TrainerError` if the file is unusable.
    """
    public = public_numbers(len(labels), num_public)
    if settings.samples is not None:
        return np.setdiff1d(read_sample_indices(settings.samples, len(labels)), public)
    free = np.setdiff1d(np.arange(len(labels)), public)
    shares = split(labels[free], settings.of, how=settings.how, alpha=settings.alpha, seed=settings.seed)
    return free[shares[settings.index]]


def public_numbers(num_samples: int, count: int) -> Indices:
    """Return the sorted indices of `count` public samples. Models are compared on them, and never trained."""
    if 2 * count > num_samples:
        raise TrainerError(f"algorithm.samples = {count}: the set has {num_samples}, and most of them are to train on")
    return np.sort(np.random.RandomState(_PUBLIC_SEED).permutation(num_samples)[:count])  # as in `split`


def split(labels: Labels, of: int, *, how: Literal["dirichlet", "iid"], alpha: float, seed: int) -> list[Indices]:
    """Return the sorted sample indices of `of` shares. Raises `ValueError` if there are too few samples.

    "iid" deals out a random permutation, and "dirichlet" is `dirichlet_split`. Cost O(N log C + P C).
    """
    if not 1 <= of <= len(labels):
        raise ValueError(f"cannot split {len(labels)} samples into {of} shares")
    # RandomState gives the same numbers in every version of numpy (NEP 19), so all devices agree.
    rng = np.random.RandomState([seed & 0xFFFFFFFF, seed >> 32])
    if how == "iid":
        order = rng.permutation(len(labels))
        return [np.sort(order[share::of]) for share in range(of)]
    return dirichlet_split(labels, of, alpha, rng)


def dirichlet_split(labels: Labels, of: int, alpha: float, rng: np.random.RandomState) -> list[Indices]:
    """Split by label shares q_p ~ Dirichlet(alpha, ..., alpha), one draw for each share p.

    The shares take turns. Share p draws a label from q_p, restricted to labels that have samples left, and takes a
    random sample with that label. If q_p has no mass on those labels, it is drawn again over them. In the source, each
    client takes all its samples at once. Taking turns spreads the leftovers over all shares.

    Source: Hsu, Qi, Brown 2019, "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
    Classification", arXiv:1909.06335, section 3.
    """
    classes, label_N = np.unique(labels, return_inverse=True)
    stock = [rng.permutation(np.flatnonzero(label_N == label)).tolist() for label in range(len(classes))]
    mass_PC = np.stack([_label_shares(len(classes), alpha, rng) for _ in range(of)])
    shares: list[list[int]] = [[] for _ in range(of)]
    bounds_PC = _bounds(mass_PC)
    for turn, draw in enumerate(rng.random_sample(len(labels))):
        share = turn % of
        label = int(np.searchsorted(bounds_PC[share], draw, side="right"))
        shares[share].append(stock[label].pop())
        if not stock[label] and turn + 1 < len(labels):
            _take_off(mass_PC, label, np.array([bool(samples) for samples in stock]), alpha, rng)
            bounds_PC = _bounds(mass_PC)
    return [np.sort(np.array(share, dtype=np.int64)) for share in shares]


def _label_shares(num_classes: int, alpha: float, rng: np.random.RandomState) -> NDArray[np.float64]:
    gammas = rng.standard_gamma(alpha, size=num_classes)
    if gammas.sum() > 0.0:
        return np.asarray(gammas / gammas.sum())
    # With a tiny alpha, all gammas underflow. The limit of the distribution is one random label.
    return np.asarray(np.eye(num_classes)[rng.randint(num_classes)])


def _take_off(
    mass_PC: NDArray[np.float64], label: int, is_left_C: NDArray[np.bool_], alpha: float, rng: np.random.RandomState
) -> None:
    """Remove an exhausted label from all shares, in place."""
    mass_PC[:, label] = 0.0
    for share in np.flatnonzero(mass_PC.sum(1) <= 0.0):
        mass_PC[share, is_left_C] = _label_shares(int(is_left_C.sum()), alpha, rng)


def _bounds(mass_PC: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return cumulative probabilities [P, C]."""
    cumulative_PC = np.cumsum(mass_PC, axis=1)
    # The last label with mass, and all later ones, get exactly 1 (x / x). So no draw below 1 can select a later one.
    return np.asarray(cumulative_PC / cumulative_PC[:, -1:])


def shards_split(labels: Labels, of: int, shards_per_peer: int, seed: int) -> list[Indices]:
    """Sort the samples by label, cut them into shards, and deal the shards out. Return each share's sorted indices.

    Each share gets `shards_per_peer` shards, and so about that number of labels. Cost O(N log N).
    Source: [McMahan et al. 2017, Communication-Efficient Learning of Deep Networks from Decentralized Data].
    """
    rng = np.random.RandomState([seed & 0xFFFFFFFF, seed >> 32])
    shuffled = rng.permutation(len(labels))
    by_label = shuffled[np.argsort(labels[shuffled], kind="stable")]
    shards = np.array_split(by_label, of * shards_per_peer)
    order = rng.permutation(len(shards))
    return [np.sort(np.concatenate([shards[p] for p in order[share::of]])) for share in range(of)]


def groups_split(groups: Labels, of: int, seed: int) -> list[Indices]:
    """Deal whole groups in random order, each to the smallest share so far. Return each share's sorted indices.

    `groups` [N] int64 is the natural group of each sample, such as its writer or site. If there are fewer groups than
    shares, some shares are empty. Cost O(N log N + G·P).
    """
    rng = np.random.RandomState([seed & 0xFFFFFFFF, seed >> 32])
    members: list[list[Indices]] = [[] for _ in range(of)]
    sizes = np.zeros(of, dtype=np.int64)
    for group in rng.permutation(np.unique(groups)):
        found = np.flatnonzero(groups == group)
        share = int(sizes.argmin())
        members[share].append(found)
        sizes[share] += len(found)
    return [np.sort(np.concatenate(found)) if found else np.empty(0, dtype=np.int64) for found in members]
