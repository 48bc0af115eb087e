"""Makes the model between two rounds a running mean of the mixed models, for models without `best_model.VOTES`.

    m ← m + clip(8/k, 1/R, 1)·(z − m)        after mix number k = 1, 2, …, which gave the iterate z

With unlike sites, z swings between their classes from round to round. Local steps continue from z, but figures,
versions and exports use m. Its memory grows to R rounds slowly, because early models are soon outdated.
"""

from __future__ import annotations

from aggregation.best_model import ITERATE, MEAN, MIXES
from aggregation.lazy_torch import torch
from aggregation.store import Store

# B nodes

WARM_UP = 8


def begin(st: Store) -> None:
    """Forget all earlier models, and start from x."""
    st[ITERATE] = st["x"].clone()
    st[MEAN] = st["x"].clone()
    st[MIXES] = st["x"].new_zeros(st.num_nodes, dtype=torch.int64)


def keep(st: Store, rounds: int) -> None:
    """Record the mixed model x as the iterate, and replace it with the mean of about `rounds` iterates."""
    st[ITERATE].copy_(st["x"])
    rate_B = (WARM_UP / (st[MIXES] + 1)).clamp(1 / rounds, 1.0)
    st[MEAN].lerp_(st[ITERATE], rate_B[:, None])
    st[MIXES] += 1
    st["x"] = st[MEAN].clone()
