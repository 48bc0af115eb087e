"""A site's privacy budget: one count with Laplace noise, and then steps of the sampled Gaussian mechanism.

    ε = ε_count + ε_steps(δ)

The steps' parameters depend on the noisy count. They keep (ε_steps, δ) for every count, so the two parts add up
[Dwork & Roth 2014, Theorem B.1]. Opacus computes ε_steps by Rényi differential privacy.
"""

import bisect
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
from peer.store.privacy_ledger import COUNT_SHARE, NoisePlan, PrivacyLedger

MAX_COUNT_ERROR = 15  # in units of its Laplace noise; a larger one has a chance of 3 in 10 million
MAX_SAMPLE_RATE = 0.25
ORDERS = (1.5, *range(2, 33), 40, 48, 64, 96, 128, 192, 256)  # of Rényi divergences; a small ε needs the large ones


def fresh_seed() -> bytes:
    """Return a seed from the operating system. No crash, backup or stolen key can repeat it."""
    return secrets.token_bytes(32)


def plan_noise(privacy: PrivacySettings, num_units: int, batch_size: int, epochs: int = 0) -> NoisePlan:
    """Count the records or persons with noise, and return the least noise that keeps `privacy.epsilon`.

    A script states its `epochs`. Other tasks take `privacy.steps`.
    """
    count_epsilon = COUNT_SHARE * privacy.epsilon
    first, second = uniform(fresh_seed(), 2)
    laplace = math.log(first / second) / count_epsilon
    count = max(round(num_units + laplace), math.ceil(1 / count_epsilon))  # a smaller count is mostly noise
    return _plan_for(privacy, count, count_epsilon, batch_size, epochs)


def _plan_for(privacy: PrivacySettings, count: int, count_epsilon: float, batch_size: int, epochs: int) -> NoisePlan:
    sample_rate, steps = _schedule(privacy, count, batch_size, epochs)
    with warnings.catch_warnings(action="ignore"):  # the search passes noise levels that other orders would suit
        noise_multiplier = get_noise_multiplier(
            target_epsilon=privacy.epsilon - count_epsilon,
            target_delta=privacy.delta,
            sample_rate=sample_rate,
            steps=steps,
            epsilon_tolerance=privacy.epsilon / 500,
            alphas=ORDERS,
        )
    return NoisePlan(count, count_epsilon, sample_rate, noise_multiplier, steps)


def _schedule(privacy: PrivacySettings, count: int, batch_size: int, epochs: int) -> tuple[float, int]:
    """Return the sample rate and the number of steps. A script gets those of Opacus."""
    if not epochs:
        return min(MAX_SAMPLE_RATE, batch_size / count), privacy.steps
    epoch_steps = math.ceil(count / batch_size)
    return 1 / epoch_steps, epochs * epoch_steps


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
    """The budget in the ledger of `folder`, or with None in memory. Methods raise `StoreError`.

    `plan` is None if the ledger is lost. `plan_noise` describes the other arguments.
    """

    def __init__(
        self, privacy: PrivacySettings, folder: Path | None, num_units: int, batch_size: int, epochs: int = 0
    ) -> None:
        self.privacy, self.folder = privacy, folder
        self._wanted = num_units, batch_size, epochs
        self._ledger = ledger = PrivacyLedger() if folder is None else PrivacyLedger.read(folder)
        self.plan = plan = None if ledger is None else ledger.plan
        if ledger is not None and plan is None:
            self._save(replace(ledger, plan=plan_noise(privacy, num_units, batch_size, epochs)))
        elif ledger and plan and epochs and not ledger.steps and plan.count_epsilon < privacy.epsilon / 2:
            self._save(replace(ledger, plan=_plan_for(privacy, plan.count, plan.count_epsilon, batch_size, epochs)))
        self._max_steps = self._affordable_steps()

    @property
    def is_spent(self) -> bool:
        return self._ledger is None or self._ledger.steps >= self._max_steps

    @property
    def is_plan_outdated(self) -> bool:
        """Whether an earlier start has fixed the plan for other settings, or for far more or fewer records."""
        if (plan := self.plan) is None:
            return False
        num_units, batch_size, epochs = self._wanted
        has_other_data = abs(num_units - plan.count) > MAX_COUNT_ERROR / plan.count_epsilon + num_units / 10
        schedule = _schedule(self.privacy, plan.count, batch_size, epochs)
        return has_other_data or schedule != (plan.sample_rate, plan.max_steps)

    def pay(self, wanted: int, *, begins_round: bool = True) -> int:
        """Write up to `wanted` steps into the ledger, and return their number."""
        if (ledger := self._ledger) is None:
            return 0
        steps = max(0, min(wanted, self._max_steps - ledger.steps))
        if steps:
            self._save(replace(ledger, steps=ledger.steps + steps, rounds=ledger.rounds + begins_round))
        return steps

    def _save(self, ledger: PrivacyLedger) -> None:
        if self.folder is not None:
            ledger.write(self.folder)
        self._ledger, self.plan = ledger, ledger.plan

    def _affordable_steps(self) -> int:
        """The plan does not suffice as a limit, because a site may lower its ε later."""
        if self.plan is None:
            return 0
        spent = functools.partial(epsilon_after, self.plan, delta=self.privacy.delta)
        return bisect.bisect_right(range(1, self.plan.max_steps + 1), self.privacy.epsilon, key=spent)

    def status(self) -> PrivacyStatus:
        """Return the privacy loss so far. Without a ledger, it is the whole budget."""
        privacy = self.privacy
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
            is_spent=self.is_spent,
        )
