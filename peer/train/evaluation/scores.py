"""Collects a classifier's scores on a set, for its log loss and its histograms. Imports torch.

Shapes: N samples, C classes, B bins.
"""

import math

import torch
from torch import Tensor

from peer.evaluation.histograms import BIN_WIDTH, MAX_CLASSES, NUM_BINS, Histogram, Histograms


class Scores:
    """Sums up batches of logits. Samples with a negative label are ignored."""

    def __init__(self) -> None:
        self._loss = 0.0
        self._samples = 0
        self._counts_C2B: Tensor | None = None  # of the rows outside and inside each class

    def add(self, scores_NC: Tensor, labels_N: Tensor) -> None:
        scores_NC, labels_N = scores_NC.cpu().double(), labels_N.cpu()
        num_classes = scores_NC.shape[1]
        is_known_N = (labels_N >= 0) & (labels_N < num_classes)
        chances_NC, labels_N = scores_NC[is_known_N].log_softmax(1), labels_N[is_known_N].long()
        self._loss -= float(chances_NC.gather(1, labels_N[:, None]).sum())
        self._samples += len(labels_N)
        if not 2 <= num_classes <= MAX_CLASSES:
            return
        odds_NC = (chances_NC - torch.log1p(-chances_NC.exp())).nan_to_num()
        bins_NC = (odds_NC / BIN_WIDTH + NUM_BINS / 2).clamp(0, NUM_BINS - 1).long()
        classes_C = torch.arange(num_classes)
        places_NC = (2 * classes_C + (labels_N[:, None] == classes_C)) * NUM_BINS + bins_NC
        counts_C2B = torch.bincount(places_NC.flatten(), minlength=num_classes * 2 * NUM_BINS).view(-1, 2, NUM_BINS)
        self._counts_C2B = counts_C2B if self._counts_C2B is None else self._counts_C2B + counts_C2B

    @property
    def log_loss(self) -> float | None:
        """The mean cross-entropy, or None without samples or with scores that are not finite."""
        return self._loss / self._samples if self._samples and math.isfinite(self._loss) else None

    @property
    def histograms(self) -> Histograms:
        if self._counts_C2B is None or self.log_loss is None:
            return ()
        return tuple(map(_histogram, self._counts_C2B[1:] if len(self._counts_C2B) == 2 else self._counts_C2B))


def _histogram(counts_2B: Tensor) -> Histogram:
    filled = counts_2B.sum(dim=0).nonzero()[:, 0].tolist()
    outside, inside = counts_2B[:, filled[0] : filled[-1] + 1].tolist()
    return Histogram(filled[0], tuple(inside), tuple(outside))
