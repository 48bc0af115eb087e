"""Handwritten digits, shared out among nodes, and small networks of which all nodes' copies compute at once."""

# B nodes, D entries of the model, S samples of the largest shard, N samples of a batch, F inputs, C classes
# M models per node that are judged, T test samples

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import log_softmax, one_hot

from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import derived_seed, rng
from peer.train.data.partition import dirichlet_split

CLASSES = 10


@dataclass(frozen=True)
class Data:
    """Images as [samples, 64] float32 in 0..1, and labels."""

    train: Tensor
    labels: Tensor
    test: Tensor
    test_labels: Tensor


@cache
def digits(num_train: int = 1437, seed: int = 0) -> Data:
    """Return the 1,797 digits in a random order that depends on `seed`, the first `num_train` of them for training."""
    from sklearn.datasets import load_digits  # here: it takes seconds, and few processes of the suite need it

    images, labels = load_digits(return_X_y=True)
    order = np.random.RandomState(seed).permutation(len(labels))
    x = torch.from_numpy(images[order] / 16.0).float()
    y = torch.from_numpy(labels[order]).long()
    return Data(x[:num_train], y[:num_train], x[num_train:], y[num_train:])


def iid(data: Data, nodes: int, seed: int = 0) -> list[list[int]]:
    """Deal the training set out."""
    order = np.random.RandomState(seed).permutation(len(data.labels))
    return [order[node::nodes].tolist() for node in range(nodes)]


def dirichlet(
    data: Data, nodes: int, alpha: float, seed: int = 0, *, even: bool = False, least: int = 2
) -> list[list[int]]:
    """Split by class: of each class, node i gets a share p_i, p ~ Dirichlet(alpha); sizes differ.

    Drawn again until every node has `least` samples. `even`: as the trainer does it, all shards of one size.
    """
    random = np.random.RandomState(seed)
    labels = data.labels.numpy()
    if even:
        return [share.tolist() for share in dirichlet_split(labels, nodes, alpha, random)]
    while True:
        shards: list[list[int]] = [[] for _ in range(nodes)]
        for label in range(CLASSES):
            members = random.permutation(np.flatnonzero(labels == label))
            cuts = (np.cumsum(random.dirichlet([alpha] * nodes))[:-1] * len(members)).astype(int)
            for shard, part in zip(shards, np.split(members, cuts), strict=True):
                shard += part.tolist()
        if min(map(len, shards)) >= least:
            return shards


def by_class(data: Data, nodes: int, classes: int = 2, seed: int = 0) -> list[list[int]]:
    """Give each node `classes` classes, dealt round robin from a shuffled order, and an equal part of each of them."""
    random = np.random.RandomState(seed)
    labels = data.labels.numpy()
    held: list[list[int]] = []
    while not held or any(len(set(own)) < classes for own in held):
        deck = np.concatenate([random.permutation(CLASSES) for _ in range(-(-nodes * classes // CLASSES))]).tolist()
        held = [deck[node * classes : (node + 1) * classes] for node in range(nodes)]
    shards: list[list[int]] = [[] for _ in range(nodes)]
    for label in range(CLASSES):
        holders = [node for node in range(nodes) if label in held[node]]
        members = random.permutation(np.flatnonzero(labels == label))
        for place, node in enumerate(holders):
            shards[node] += members[place :: len(holders)].tolist()
    return shards


class Net:
    """A multi-layer perceptron, sizes (64, 10) for softmax regression, with one parameter vector per node.

    MLP-32 is `Net((64, 32, 10))`, D = 2410; softmax regression has D = 650. Layers are named as torch names those of
    an `nn.Sequential`. `head`: the last layer's segments are of kind "head". `gain`: start from weights
    N(0, gain/fan_in) and biases 0 (2 is He's) instead of torch's uniform ±1/√fan_in.
    """

    def __init__(
        self, sizes: Sequence[int] = (64, 32, 10), *, tanh: bool = False, head: bool = False, gain: float = 0.0
    ) -> None:
        self.sizes = tuple(sizes)
        self._gain = gain
        self._tanh = tanh
        segments: list[Segment] = []
        offset = 0
        for layer, (fan_in, fan_out) in enumerate(pairwise(sizes)):
            last = head and layer == len(sizes) - 2
            segments.append(Segment(f"{layer}.weight", offset, (fan_out, fan_in), "head" if last else "weight"))
            offset += fan_in * fan_out
            segments.append(Segment(f"{layer}.bias", offset, (fan_out,), "head" if last else "bias"))
            offset += fan_out
        self.space = ParamSpace(segments)

    def init(self, seed: int) -> Tensor:
        """Return starting values [D]; other seed, other values."""
        generator = torch.Generator().manual_seed(derived_seed(seed, "init", 0, 0, "init"))
        parts = []
        for fan_in, fan_out in pairwise(self.sizes):
            if self._gain:
                weights = torch.randn(fan_in * fan_out, generator=generator) * (self._gain / fan_in) ** 0.5
                parts += [weights, torch.zeros(fan_out)]
            else:
                parts.append((2 * torch.rand((fan_in + 1) * fan_out, generator=generator) - 1) / fan_in**0.5)
        return torch.cat(parts)

    def logits(self, x_BD: Tensor, in_BNF: Tensor) -> Tensor:
        """Return the logits [B, N, C] of each node's own inputs."""
        return self._forward(x_BD, in_BNF)[-1]

    def loss(self, x_BD: Tensor, in_BNF: Tensor, y_BN: Tensor) -> Tensor:
        """Return the mean cross-entropy, [B]."""
        log_p = log_softmax(self.logits(x_BD, in_BNF), dim=2)
        return -log_p.gather(2, y_BN[:, :, None]).mean(dim=(1, 2))

    def gradient(self, x_BD: Tensor, in_BNF: Tensor, y_BN: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradient of the mean cross-entropy [B, D], and the loss [B]."""
        layers = self._forward(x_BD, in_BNF)
        log_p = log_softmax(layers[-1], dim=2)
        loss_B = -log_p.gather(2, y_BN[:, :, None]).mean(dim=(1, 2))
        d_BNC = (log_p.exp() - one_hot(y_BN, self.sizes[-1])) / y_BN.shape[1]
        return self._backward(x_BD, layers, d_BNC), loss_B

    def distil(self, x_BD: Tensor, in_BNF: Tensor, target_BNC: Tensor) -> Tensor:
        """Return the gradient of the mean KL divergence of the outputs from the targets, [B, D]."""
        layers = self._forward(x_BD, in_BNF)
        return self._backward(x_BD, layers, (layers[-1].softmax(dim=2) - target_BNC) / target_BNC.shape[1])

    def _backward(self, x_BD: Tensor, layers: list[Tensor], d_BNC: Tensor) -> Tensor:
        """Return the gradient [B, D] that belongs to that by the logits."""
        g_BD = torch.empty_like(x_BD)
        values, gradients = self.space.views(x_BD), self.space.views(g_BD)
        for layer in reversed(range(len(self.sizes) - 1)):
            gradients[f"{layer}.weight"].copy_(d_BNC.transpose(1, 2) @ layers[layer])
            gradients[f"{layer}.bias"].copy_(d_BNC.sum(dim=1))
            if layer:
                a = layers[layer]
                slope = 1 - a * a if self._tanh else (a > 0).to(a.dtype)
                d_BNC = (d_BNC @ values[f"{layer}.weight"]) * slope
        return g_BD

    def _forward(self, x_BD: Tensor, in_BNF: Tensor) -> list[Tensor]:
        values = self.space.views(x_BD)
        layers = [in_BNF.to(x_BD.dtype)]
        last = len(self.sizes) - 2
        for layer in range(last + 1):
            w, b = values[f"{layer}.weight"], values[f"{layer}.bias"]
            z = torch.baddbmm(b[:, None, :], layers[-1], w.transpose(1, 2))
            layers.append(z if layer == last else z.tanh() if self._tanh else z.relu())
        return layers


@dataclass(frozen=True)
class Task:
    """What each node learns: its shard of the training set, with labels of its own, and a test set for all.

    `index` and `labels` are [B, S], padded; `sizes` [B] says how much of a row counts.
    """

    data: Data
    net: Net
    index: Tensor
    labels: Tensor
    sizes: Tensor
    batch: int = 32

    @classmethod
    def of(cls, data: Data, shards: Sequence[Sequence[int]], net: Net | None = None, *, batch: int = 32) -> Task:
        """Build from the sample numbers of each node."""
        sizes = torch.tensor([len(shard) for shard in shards])
        index = torch.zeros(len(shards), int(sizes.max()), dtype=torch.int64)
        for node, shard in enumerate(shards):
            index[node, : len(shard)] = torch.tensor(shard)
        return cls(data, net or Net(), index, data.labels[index], sizes, batch)

    @property
    def num_nodes(self) -> int:
        """B."""
        return len(self.sizes)

    def relabelled(self, labels_BS: Tensor) -> Task:
        """Return the task with other labels of the shards (label noise, flipped labels, concept shift)."""
        return replace(self, labels=labels_BS)

    def noisy(self, share: float, seed: int = 0) -> Task:
        """Return the task with `share` of the training labels drawn anew, the same in every shard."""
        g = torch.Generator().manual_seed(derived_seed(seed, "noise", 0, 0, "labels"))
        hit = torch.rand(len(self.data.labels), generator=g) < share
        drawn = torch.randint(0, CLASSES, hit.shape, generator=g)
        return self.relabelled(torch.where(hit[self.index], drawn[self.index], self.labels))

    def batches(self, rows: Sequence[int], rounds: Sequence[int], h: int, seed: int) -> tuple[Tensor, Tensor]:
        """Return mini-batch `h` of the nodes `rows` in their rounds: inputs [b, N, F], labels [b, N]."""
        picks = [
            torch.randint(int(self.sizes[i]), (self.batch,), generator=rng(seed, "world", i, t, f"batch {h}"))
            for i, t in zip(rows, rounds, strict=True)
        ]
        pick_bN = torch.stack(picks)
        own = torch.as_tensor(rows)
        return self.data.train[self.index[own].gather(1, pick_bN)], self.labels[own].gather(1, pick_bN)

    def accuracy(self, x_BD: Tensor, inputs: Tensor | None = None, labels: Tensor | None = None) -> Tensor:
        """Return the accuracy of each model, float64 [B], on the test set, or on the inputs [B, N, F] given."""
        y = self.data.test_labels if labels is None else labels
        hits = []
        for start in range(0, len(x_BD), 64):
            x = x_BD[start : start + 64]
            seen = self.data.test.expand(len(x), -1, -1) if inputs is None else inputs[start : start + 64]
            here = y if y.ndim == 1 else y[start : start + 64]
            hits.append((self.net.logits(x, seen).argmax(dim=2) == here).double().mean(dim=1))
        return torch.cat(hits)

    def own_accuracy(self, x_BD: Tensor) -> Tensor:
        """Return accuracy on the part of the test set that has the node's classes (personalised models), [B]."""
        mine_BT = (self.label_shares() > 0)[:, self.data.test_labels]
        return (self._hits(x_BD) & mine_BT).sum(dim=1).double() / mine_BT.sum(dim=1)

    def personal_accuracy(self, x_BD: Tensor) -> Tensor:
        """Return accuracy if the node met each class as often as in its own data, [B]: Σ_c p_c · accuracy on c."""
        is_BTC = one_hot(self.data.test_labels, CLASSES).double()
        per_class_BC = (self._hits(x_BD)[:, :, None] * is_BTC).sum(dim=1) / is_BTC.sum(dim=0)
        return (self.label_shares() * per_class_BC).sum(dim=1)

    def label_shares(self) -> Tensor:
        """Return the share of each class in the labels of each shard, float64 [B, C]."""
        held_BS = torch.arange(self.labels.shape[1]) < self.sizes[:, None]
        counts_BC = (one_hot(self.labels, CLASSES) * held_BS[:, :, None]).sum(dim=1)
        return counts_BC.double() / self.sizes[:, None]

    def _hits(self, x_BD: Tensor) -> Tensor:
        """Return which test samples each model takes for what they are, [B, T]."""
        return self.net.logits(x_BD, self.data.test.expand(len(x_BD), -1, -1)).argmax(dim=2) == self.data.test_labels


@dataclass(frozen=True)
class Judge:
    """An `Evaluator`: judges models on inputs [B, N, F] and labels [B, N] of the node that mixes."""

    net: Net
    inputs: Tensor
    labels: Tensor

    @classmethod
    def of_shards(cls, task: Task, num: int = 64, seed: int = 0) -> Judge:
        """Judge on `num` samples of the node's own shard."""
        whole = replace(task, batch=num)
        inputs, labels = whole.batches(
            range(task.num_nodes), [0] * task.num_nodes, 0, derived_seed(seed, "j", 0, 0, "")
        )
        return cls(task.net, inputs, labels)

    @classmethod
    def shared(cls, task: Task, samples: Sequence[int]) -> Judge:
        """Judge on the training samples `samples`, the same for all nodes (a small public set)."""
        index = torch.as_tensor(samples)
        b = task.num_nodes
        return cls(task.net, task.data.train[index].expand(b, -1, -1), task.data.labels[index].expand(b, -1))

    def rows(self, rows: Tensor) -> Judge:
        """Return the judge of the nodes `rows` only."""
        return Judge(self.net, self.inputs[rows], self.labels[rows])

    def loss(self, models: Tensor) -> Tensor:
        """Return the loss of each model: [B, M, W] -> [B, M]."""
        columns = [self.net.loss(models[:, m], self.inputs, self.labels) for m in range(models.shape[1])]
        return torch.stack(columns, dim=1) if columns else models.new_zeros(models.shape[0], 0)

    def per_class_f1(self, models: Tensor) -> Tensor:
        """Return F1 = 2 tp / (2 tp + fp + fn) of each model and class, 0 for a class never seen: [B, M, C]."""
        actual_BNC = one_hot(self.labels, CLASSES)
        scores = []
        for m in range(models.shape[1]):
            said_BNC = one_hot(self.net.logits(models[:, m], self.inputs).argmax(dim=2), CLASSES)
            hit_BC = (said_BNC * actual_BNC).sum(dim=1)
            scores.append(2 * hit_BC / (said_BNC.sum(dim=1) + actual_BNC.sum(dim=1)).clamp_min(1))
        return torch.stack(scores, dim=1)


@dataclass(frozen=True)
class Transfer:
    """A `Public`: inputs [P, F] that all nodes have, and the shares of classes [B, C] in what each trains on."""

    net: Net
    inputs: Tensor
    shares: Tensor

    @classmethod
    def of(cls, task: Task, samples: Sequence[int]) -> Transfer:
        """Take the training samples `samples`, which should be in no shard, without their labels."""
        return cls(task.net, task.data.train[torch.as_tensor(samples)], task.label_shares())

    def rows(self, rows: Tensor) -> Transfer:
        """Return what the nodes `rows` only are given."""
        return Transfer(self.net, self.inputs, self.shares[rows])

    def probabilities(self, x: Tensor) -> Tensor:
        """Return the softmax of each node's model, [B, P, C]."""
        return self.net.logits(x, self.inputs.expand(len(x), -1, -1)).softmax(dim=2)

    def distil(self, x: Tensor, targets: Tensor) -> Tensor:
        """Return the gradient towards the targets, [B, D]."""
        return self.net.distil(x, self.inputs.expand(len(x), -1, -1), targets)

    def label_shares(self) -> Tensor:
        """Return the shares, [B, C]."""
        return self.shares
