"""The swarm on quadratics, with messages that leave out channels as those of daemon and simulator do."""

import torch

from aggregation.algorithms import registry
from aggregation.method import Method
from aggregation.mixers import registry as mixers
from aggregation.neighbourhood import Gathered, Inbox, Meta
from aggregation.store import MessageLayout
from tests.aggregation.algorithms.swarm import Swarm


class Sending(Swarm):
    """A swarm whose algorithm is given by its class. `tamper(rows)` may change the messages [N, W] in place."""

    def __init__(self, W, kind, params, **options):
        super().__init__(W, "gossip", **options)
        self.algorithm = kind(kind.Config(**params)) if isinstance(kind, type) else registry.build(kind, params)
        self.rules = {channel.name: mixers.build("linear") for channel in self.algorithm.channels}
        self.form = MessageLayout(self.algorithm.channels, self.ctx().space)
        self.store["x"][:] = self.store["x"][0].clone()
        self.method().init(self.store, self.ctx())

    def mix(self, ok=None, age=None, tamper=None, **how):
        method: Method = self.method()
        sent = method.outbox(self.store, self.ctx(), self.k_out)
        rows = torch.cat([sent[channel.name].double() for channel in self.form.channels], dim=1)
        self.form.shorten(rows, torch.full((len(rows),), self.form.level(self.t, 0)))
        if tamper is not None:
            tamper(rows)
        meta = Meta.of(self.ok if ok is None else ok, ids=self.ids, **({} if age is None else {"age": age}))
        method.mix(self.store, Inbox(meta, self.form.unpack(Gathered(rows, self.ids))), self.ctx(), **how)

    def round(self, H=1, **how):
        self.train(H)
        self.mix(**how)
        self.t += 1

    def deaf(self, node):
        """Return the slots with those of `node` empty."""
        ok = self.ok.clone()
        ok[node] = False
        return ok


def complete(n):
    return torch.full((n, n), 1 / n, dtype=torch.float64)
