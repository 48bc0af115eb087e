"""Rounds each model as its receivers get it, if members send changes in four bits (`aggregation.codecs.deltas`)."""

from dataclasses import replace

from aggregation.codecs.deltas import BASE, ERROR, STAGE, take_rounded
from aggregation.lazy_torch import torch
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.stages.base import Stage
from aggregation.store import ITERATE, Store
from aggregation.vector_pool import release_files


class Rounding(Stage):
    """Keeps the base of each round, and the error of the rounding."""

    resting = (BASE, ERROR)

    @property
    def is_on(self) -> bool:
        return bool(self.features.changes)

    def restart(self, st: Store, ctx: Ctx) -> None:
        if ERROR in st:
            st[ERROR].zero_()
            release_files()
        self.after_round(st, ctx)

    def before_steps(self, st: Store) -> None:
        if STAGE in st:  # a crash may have ended a round between two hops
            st[STAGE].zero_()

    def before_mix(self, st: Store, inbox: Inbox, ctx: Ctx) -> Inbox:
        usable_BK = inbox.meta.ok & (inbox.meta.age == 0)  # the base of a late change is gone
        if not inbox.is_catching_up:
            mixes_B = usable_BK.any(dim=1)
            has_other_base_B = torch.zeros_like(mixes_B) if inbox.has_other_base is None else inbox.has_other_base
            take_rounded(st, mixes_B, has_other_base_B, ctx.space, inbox.sent)
        return replace(inbox, meta=replace(inbox.meta, ok=usable_BK))

    def after_round(self, st: Store, ctx: Ctx) -> None:
        if ITERATE not in st:
            st.resting(BASE).copy_(st["x"])
            release_files()
        st[STAGE] = torch.zeros(st.num_nodes, dtype=torch.int64)


class WholeModels(Stage):
    """Drops the state of `Rounding` after a change of settings has turned it off."""

    @property
    def is_on(self) -> bool:
        return not self.features.changes

    def after_round(self, st: Store, ctx: Ctx) -> None:
        for name in (BASE, ERROR, STAGE):
            st.pop(name, None)

    restart = after_round
