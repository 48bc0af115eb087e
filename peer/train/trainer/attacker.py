"""Makes a device attack its swarm, for experiments. Imports torch."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from aggregation.attacks import registry as attacks
from aggregation.attacks.base import Attack, AttackView
from aggregation.neighbourhood import Ctx, Values
from aggregation.seeding import Rng
from aggregation.store import Store
from peer.config.peer_file import AttackerSettings
from peer.core.messages import PeerId
from peer.errors import TrainerError
from peer.identity import public_key_of
from peer.status.site_figures import SetFigures, SiteFigures
from peer.train.data.partition import Labels
from topology.registry import ComponentSpec

FORGED_FACTOR = 1000
KEPT = 8
"""Models that an attacker remembers if each exchange brings at most one. This is about a small neighbourhood."""


class Attacker:
    """Makes a device hostile for experiments: it forges its messages or its labels with the attack `piece`.

    In the simulator, attacks (`aggregation.attacks`) see the messages of all peers. A real attacker sees only its
    neighbours, so it uses their latest models as the whole honest population.
    """

    def __init__(self, piece: ComponentSpec, settings: AttackerSettings) -> None:
        self._attack = attacks.build(piece.name, piece.params)
        self._accomplices = {public_key_of(PeerId(peer)) for peer in settings.accomplices}
        self._state = Store(x=torch.zeros(1 + len(self._accomplices), 1))
        self._while_file = settings.while_file
        self._observed: dict[str, list[Tensor]] = {}

    @property
    def changes_labels(self) -> bool:
        return changes_labels(self._attack)

    @property
    def _is_active(self) -> bool:
        return self._while_file is None or self._while_file.exists()

    def relabelling(self, labels: Labels | None) -> Callable[[Tensor], Tensor]:
        """Return the function that gives the labels to train on. `labels` are all that the device knows.

        Raises `TrainerError` without labels.
        """
        if labels is None:
            raise TrainerError("an attack on labels needs one label for each sample, and no stream")
        relabel = relabelling(self._attack, labels)
        return lambda targets: relabel(targets) if self._is_active else targets

    def observe(self, channel: str, models: Values, authors: Sequence[bytes] | None = None) -> None:
        """Remember the `models` [1, K, W] of one exchange, except those of accomplices.

        Several models replace all earlier ones. `authors` are their public keys, if known.
        """
        _, num_models, _ = models.shape
        honest = [k for k in range(num_models) if authors is None or authors[k] not in self._accomplices]
        here = self._state["x"].device
        vectors = [models.slot(k, slice(None), here)[0].clone() for k in honest]
        known = [*self._observed.get(channel, ()), *vectors]
        self._observed[channel] = known[-(len(vectors) if len(vectors) > 1 else KEPT) :]

    def sent(self, channel: str, own: Tensor, ctx: Ctx) -> Tensor:
        """Return the forged message [1, W] for `own` [1, W]. Accomplices are assumed to have the same model."""
        if not self._is_active:
            return own.clone()
        num_bad = len(self._state["x"])
        honest = [vector[None].to(own) for vector in self._observed.get(channel, ())]
        view = AttackView(
            channel,
            torch.cat([own.expand(num_bad, -1), *(honest or [own])]),
            torch.arange(num_bad),
            torch.zeros(num_bad, 1, dtype=torch.int64),
            torch.ones(num_bad, 1, dtype=torch.bool),
        )
        crafted = self._attack.craft(view, replace(ctx, rng=_of_first(ctx.rng)), self._state)
        return crafted[0].clone()


def changes_labels(attack: Attack) -> bool:
    """Return whether attackers train on other labels."""
    return type(attack).labels is not Attack.labels


def relabelling(attack: Attack, labels: Labels) -> Callable[[Tensor], Tensor]:
    """Return a function that gives the attack's labels for a batch of a data set, which has these `labels`.

    The attack sees the classes as 0, 1, ..., whatever numbers the data set gives them.
    """
    known_C = torch.from_numpy(np.unique(labels)).long()
    others_C = known_C[attack.labels(torch.arange(len(known_C)), len(known_C))]

    def relabel(targets: Tensor) -> Tensor:
        return others_C[torch.searchsorted(known_C, targets.long().cpu().contiguous())].to(targets)

    return relabel


def forged_figures(honest: SiteFigures) -> SiteFigures:
    """Return figures that favour the worst model, and claim more rows than all other sites have."""
    if (main := honest.main) is None:
        return honest
    return SiteFigures(SetFigures(main.metric, 1.0 - main.value, -FORGED_FACTOR * main.loss, FORGED_FACTOR * main.rows))


def _of_first(rng: Rng) -> Rng:
    """Give all accomplices this device's generator. Their results are not used."""
    return lambda _row, purpose: rng(0, purpose)
