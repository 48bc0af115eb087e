"""Finds wrong labels with the help of the neighbours' models. Imports torch.

A device whose data merely differ is not named. In a swarm of two, both members report the contradiction, because
neither can know which is right. After a restart the check may find nothing, because the models have memorised the
wrong labels. It seldom finds wrong labels at a device with a single class. Nothing of the check leaves the device.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from aggregation.contribution import LabelAgreement, agreement, filled, suspect_labels
from aggregation.neighbourhood import Neighbourhood
from peer.core.messages import Manifest, PeerId
from peer.identity import peer_id_of
from peer.store.incarnation import SEQ_PER_INCARNATION
from peer.train.client.requests import LabelSuspects
from peer.train.oracles.local import LocalOracle

EARLY, LATE = 2, 5
"""The second and the fifth model of each neighbour are checked.

The first model may know only one class. A new member's early models reflect the model that it adopted. Late models have
memorised their device's wrong labels, but not those of this device. So late models judge the local labels, and early
models judge the neighbours' labels.
"""
MAX_NEIGHBOURS = 64  # the number of neighbours that are remembered


@dataclass
class _Neighbour:
    start: int  # the daemon's incarnation; the labels may have been corrected before a restart
    is_newcomer: bool  # it started from another member's model
    num_models: int = 0
    sends_sums: bool = False  # its snapshots are means of several members
    early: LabelAgreement | None = None
    late: LabelAgreement | None = None


class LabelCheck:
    """Finds wrong labels by comparing the predictions of the neighbours' models with the local labels."""

    def __init__(self, oracle: LocalOracle) -> None:
        self._oracle = oracle
        self._neighbours: dict[PeerId, _Neighbour] = {}
        self._has_classes = True  # False once the samples have shown several labels each, as texts and masks have
        self.suspects = LabelSuspects()

    def look(
        self, neighbours: Neighbourhood, manifests: Sequence[Manifest], rng: torch.Generator, *, are_sums: bool = False
    ) -> None:
        """Check the models that are due, and update `suspects`. Other models cost nothing.

        Sums of several models judge the local labels, but never make their authors suspects.
        """
        met = [self._meet(manifest) for manifest in manifests]
        due = [(slot, one) for slot, one in enumerate(met) if one.num_models in (EARLY, LATE)]
        if not due or not self._has_classes or self._oracle.is_stream:  # training needs all samples of a stream
            return
        batches = self._oracle.evaluation_batches(rng)
        if not all(self._oracle.at(neighbours.own[0], self._oracle.task.gives_answers, batches[:1])):
            self._has_classes = False
            return
        for slot, one in due:
            one.sends_sums |= are_sums
            answers = self._oracle.at(filled(neighbours, slot)[0], self._oracle.task.answers, batches)
            self._has_classes = not any(labels is not None and labels.ndim != 1 for _, labels in answers[:1])
            one.late = _agreement([(scores, labels) for scores, labels in answers if labels is not None])
            if one.num_models == EARLY and not one.is_newcomer:
                one.early = one.late
        if all(one.num_models >= LATE for one in met):  # the first few neighbours may all be wrong
            self.suspects = self._find_suspects()

    def _find_suspects(self) -> LabelSuspects:
        late = {peer: one.late for peer, one in self._neighbours.items() if one.late is not None}
        early = {peer: one.early for peer, one in self._neighbours.items() if one.early and one.early.contradicts}
        found = late if suspect_labels(late)[0] else {**late, **early}
        own, members = suspect_labels(late)[0], suspect_labels(found)[1]
        members = tuple(peer for peer in members if not self._neighbours[peer].sends_sums)
        classes = next((one.classes for one in found.values() if one.contradicts), ()) if own or members else ()
        names = self._oracle.task.class_names(max(classes, default=0) + 1)
        return LabelSuspects(own, members, tuple(names[number] for number in classes))

    def _meet(self, manifest: Manifest) -> _Neighbour:
        """Count this model, and return the record of its author."""
        peer, start = peer_id_of(manifest.author), manifest.seq // SEQ_PER_INCARNATION
        known = self._neighbours.pop(peer, None)
        if known is None or known.start != start:
            known = _Neighbour(start, is_newcomer=manifest.round > 0)
        known.num_models += 1
        self._neighbours[peer] = known  # now the most recent entry
        if len(self._neighbours) > MAX_NEIGHBOURS:
            del self._neighbours[next(iter(self._neighbours))]
        return known


def _agreement(answers: list[tuple[torch.Tensor, torch.Tensor]]) -> LabelAgreement | None:
    if not answers or answers[0][1].ndim != 1:
        return None
    scores, labels = (torch.cat(parts).cpu() for parts in zip(*answers, strict=True))
    return agreement(scores.double(), labels)
