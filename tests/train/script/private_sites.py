"""Private scripts for tests, and an accountant that shares no code with Opacus."""

import math
from pathlib import Path

from scipy.special import logsumexp

from peer.planning.plan import SwarmRequest, plan_swarm
from peer.store.privacy_ledger import open_ledger
from peer.train.client.script_budget import BudgetPlace


def private_swarm(epsilon=3.0, members=2, **settings):
    """Return the settings of `swarm new --epsilon` for a script."""
    return plan_swarm(SwarmRequest(task="script", epsilon=epsilon, start_members=members, settings=settings)).swarm


def budget_in(state: Path, swarm):
    open_ledger(state)
    return BudgetPlace(swarm.privacy, state)


def independent_epsilon(plan, steps, delta=1e-5):
    """Return ε by whole Rényi orders [Mironov et al. 2019, section 3.3; Balle et al. 2020, theorem 21]."""
    rate, noise = plan.sample_rate, plan.noise_multiplier

    def bound(order):
        terms = [
            math.log(math.comb(order, k))
            + k * math.log(rate)
            + (order - k) * math.log1p(-rate)
            + (k * k - k) / (2 * noise**2)
            for k in range(order + 1)
        ]
        return (steps * logsumexp(terms) - math.log(delta * order)) / (order - 1) + math.log1p(-1 / order)

    return plan.count_epsilon + min(map(bound, range(2, 100)))
