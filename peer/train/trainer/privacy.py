"""Adds noise to the update of each round under `[privacy]`, and counts those rounds. Imports torch."""

import math
from pathlib import Path

import msgspec
from torch import Tensor, nn

from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.privacy import NOISE_PER_DISTANCE, GaussianMechanism
from aggregation.selectors import frozen_layers
from peer.advice import new_swarm
from peer.config.components import COUNT_FILE
from peer.config.swarm_file import PrivacySettings
from peer.errors import TrainerError
from peer.status.device import PrivacyStatus
from peer.store.record import read_record, write_record
from peer.train.client.settings import TrainConfig
from peer.train.local_task import LocalTask
from peer.train.trainer.checkpoint import TrainerState
from peer.train.trainer.setup import Setup


class _PrivateRoundCount(msgspec.Struct, frozen=True, array_like=True):
    rounds: int = 0
    newest: bytes = b""


class PrivateRounds:
    """Adds differential privacy noise to each round, and counts the rounds to compute the privacy loss.

    A round is counted before its result can be sent. The count has a separate file in `folder`, so it survives crashes
    and lost checkpoints. If that file is lost, the count restarts at `at_least`. A round that is repeated after a crash
    gives the same message and counts once.
    """

    def __init__(self, settings: PrivacySettings, secret: bytes, folder: Path, *, at_least: int) -> None:
        self._settings = settings
        self._noise = GaussianMechanism(settings.clip, settings.noise, secret)
        self._path = folder / COUNT_FILE
        self._count = read_record(self._path, _PrivateRoundCount) or _PrivateRoundCount(at_least)

    def hide(self, x0: Tensor, x: Tensor, ctx: Ctx) -> None:
        """Clip the update from `x0` to `x`, both [1, D], add noise to it in place, and count the round.

        Raises `StoreError` if the count cannot be saved. The caller must not send `x` then.
        """
        (name,) = self._noise.hide(x0, x, ctx, [0])
        if name != self._count.newest:
            count = _PrivateRoundCount(self._count.rounds + 1, name)
            write_record(self._path, count)
            self._count = count

    def status(self) -> PrivacyStatus:
        """Return the privacy loss so far."""
        settings, rounds = self._settings, self._count.rounds
        spent = epsilon(NOISE_PER_DISTANCE * settings.noise, rounds, settings.delta)
        return PrivacyStatus(epsilon=spent, delta=settings.delta, rounds=rounds)


def private_rounds(config: TrainConfig, setup: Setup, state: TrainerState) -> PrivateRounds | None:
    """Return the noise of a trainer that has reached `state`, or None if the swarm has no noise on models."""
    if not config.privacy.noise:
        return None
    task = setup.task
    learns_statistics = task.learns_statistics if isinstance(task, LocalTask) else not config.task.params.get("start")
    if learns_statistics:
        check_statistics(setup.model, setup.space)
    num_done = math.ceil(state.gossip_step / config.gossip_steps) if state.steps else 0
    return PrivateRounds(config.privacy, config.secret, config.folder, at_least=num_done)


def check_statistics(model: nn.Module, space: ParamSpace) -> None:
    """Reject a model that must learn running statistics, because private rounds keep those at their initial values."""
    still = tuple(f"{name}." for name, _ in frozen_layers(model))
    moving = [s.name for s in space.segments if s.kind == "buffer" and not s.name.startswith(still)]
    if moving:
        raise TrainerError(
            f"privacy: the model learns {moving[0]} from the data, which noise does not hide; begin with a model that"
            f" knows it ({new_swarm('NEW_DIR --from OLD_DIR', '--from JOB')}), or take one without"
        )


def epsilon(noise: float, rounds: int, delta: float) -> float:
    """Return ε at `delta` after `rounds` of Gaussian noise. `noise` is its standard deviation per unit of sensitivity.

    This uses Rényi differential privacy, and searches the orders around the optimum for Gaussian noise.
    """
    # The import takes seconds. So it happens before the early return, during start-up, and only in private swarms.
    from opacus.accountants.analysis import rdp  # type: ignore[import-untyped]  # it has no stubs

    if not rounds:
        return 0.0
    best = noise * math.sqrt(2 * math.log(1 / delta) / rounds)  # order − 1
    orders = [1 + best * 2 ** (k / 16) for k in range(-64, 65)]
    curve = rdp.compute_rdp(q=1.0, noise_multiplier=noise, steps=rounds, orders=orders)
    found, _ = rdp.get_privacy_spent(orders=orders, rdp=curve, delta=delta)
    return max(0.0, float(found))
