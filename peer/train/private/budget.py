"""A site's privacy budget: one count with Laplace noise, and then steps of the sampled Gaussian mechanism.

    ε = ε_count + ε_steps(δ)

The steps' parameters depend on the noisy count. They keep (ε_steps, δ) for every count, so the two parts add up
[Dwork & Roth 2014, Theorem B.1]. Opacus computes ε_steps by Rényi differential privacy.
"""

from __future__ import annotations

import functools
import math
import secrets
import warnings
from pathlib import Path

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray
from opacus.accountants.analysis import rdp  # type: ignore[import-untyped]  # it has no stubs
from opacus.accountants.utils import get_noise_multiplier  # type: ignore[import-untyped]  # ditto

from aggregation.privacy import uniform
from peer.config.swarm_file import PrivacySettings
from peer.status.device import PrivacyStatus
from peer.store.privacy_ledger import NoisePlan, PrivacyLedger

COUNT_SHARE = 0.05  # of ε
MAX_SAMPLE_RATE = 0.25
ORDERS = (1.5, *range(2, 33), 40, 48, 64, 96, 128, 192, 256)  # of Rényi divergences; a small ε needs the large ones


def fresh_seed() -> bytes:
    """Return a seed from the operating system. No crash, backup or stolen key can repeat it."""
    return secrets.token_bytes(32)


def plan_noise(privacy: PrivacySettings, num_units: int, batch_size: int) -> NoisePlan:
    """Count the records or persons with noise, and return the least noise that keeps `privacy.epsilon`."""
    count_epsilon = COUNT_SHARE * privacy.epsilon
    first, second = uniform(fresh_seed(), 2)
    laplace = math.log(first / second) / count_epsilon
    count = max(round(num_units + laplace), math.ceil(1 / count_epsilon))  # a smaller count is mostly noise
    sample_rate = min(MAX_SAMPLE_RATE, batch_size / count)
    with warnings.catch_warnings(action="ignore"):  # the search passes noise levels that other orders would suit
        noise_multiplier = get_noise_multiplier(
            target_epsilon=privacy.epsilon - count_epsilon,
            target_delta=privacy.delta,
            sample_rate=sample_rate,
            steps=privacy.steps,
            epsilon_tolerance=privacy.epsilon / 500,
            alphas=ORDERS,
        )
    return NoisePlan(count, count_epsilon, sample_rate, noise_multiplier, privacy.steps)


def epsilon_after(plan: NoisePlan, steps: int, delta: float) -> float:
    """Return the ε of the count and of `steps` steps."""
    if not steps:
        return plan.count_epsilon
    curve = steps * _divergences(plan.sample_rate, plan.noise_multiplier)
    with warnings.catch_warnings(action="ignore"):  # the bound also holds if the best order is the last one
        epsilon, _ = rdp.get_privacy_spent(orders=ORDERS, rdp=curve, delta=delta)
    return plan.count_epsilon + max(0.0, float(epsilon))


@functools.cache
def _divergences(sample_rate: float, noise_multiplier: float) -> NDArray[np.float64]:
    return np.asarray(rdp.compute_rdp(q=sample_rate, noise_multiplier=noise_multiplier, steps=1, orders=ORDERS))


class PrivacyBudget:
    """The budget in the ledger of `folder`. `plan` is None if the ledger is lost. Methods raise `StoreError`."""

    def __init__(self, privacy: PrivacySettings, folder: Path, num_units: int, batch_size: int) -> None:
        self._privacy = privacy
        self._folder = folder
        self._ledger = PrivacyLedger.read(folder)
        if self._ledger is not None and self._ledger.plan is None:
            self._ledger = replace(self._ledger, plan=plan_noise(privacy, num_units, batch_size))
            self._ledger.write(folder)
        self.plan = None if self._ledger is None else self._ledger.plan

    def pay(self, wanted: int, *, begins_round: bool = True) -> int:
        """Write up to `wanted` steps into the ledger, and return their number."""
        steps = self._affordable(wanted)
        if steps and self._ledger is not None:
            paid = replace(self._ledger, steps=self._ledger.steps + steps, rounds=self._ledger.rounds + begins_round)
            paid.write(self._folder)
            self._ledger = paid
        return steps

    def _affordable(self, wanted: int) -> int:
        """The plan does not suffice as a limit, because a site may lower its ε later."""
        if self._ledger is None or self.plan is None:
            return 0
        done = self._ledger.steps
        steps = min(wanted, self.plan.max_steps - done)
        while steps and epsilon_after(self.plan, done + steps, self._privacy.delta) > self._privacy.epsilon:
            steps //= 2
        return steps

    def status(self) -> PrivacyStatus:
        """Return the privacy loss so far. Without a ledger, it is the whole budget."""
        privacy = self._privacy
        epsilon, rounds = privacy.epsilon, 0
        if self._ledger is not None and self.plan is not None:
            epsilon = epsilon_after(self.plan, self._ledger.steps, privacy.delta)
            rounds = self._ledger.rounds
        return PrivacyStatus(
            epsilon=epsilon,
            delta=privacy.delta,
            rounds=rounds,
            unit=privacy.unit,
            budget=privacy.epsilon,
            is_spent=not self._affordable(1),
        )
