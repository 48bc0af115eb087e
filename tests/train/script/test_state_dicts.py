"""Only a `state_dict` that certainly changes nothing may be called before the first step."""

import pytest
import torch
from torch import nn

from peer.script.observer.state_dicts import state_dict_only_reads
from peer.script.position.way_back import UnkeptRates


class Counter:
    def state_dict(self):
        """A docstring is no line."""
        return {"count": self.count, "best": self.best.detach().cpu()}


class Lazy:
    def state_dict(self):
        self.seed = torch.initial_seed()
        return vars(self)


class Drawing:
    def state_dict(self):
        return dict(seed=torch.rand(1))  # noqa: C408  a harmless call around another one


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def state_dict(self):
        return {"inner": self.inner.state_dict()}


class Container(torch.optim.SGD):
    def state_dict(self):
        return self.step()


def test_only_a_state_dict_without_further_calls_is_known_to_read():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.Adam(model.parameters())
    reading = [model, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1), torch.amp.GradScaler("cpu"), Counter()]
    others = [Lazy(), Drawing(), Container(model.parameters())]
    for parts, expected in ((reading, True), (others, False)):
        for part in parts:
            assert state_dict_only_reads(part) == state_dict_only_reads(Wrapper(part)) == expected, part


@pytest.mark.parametrize("method", [eval("lambda self: {}"), None], ids=["no source", "no function"])
def test_an_unknown_state_dict_may_have_effects(method):
    assert not state_dict_only_reads(type("Part", (), {"state_dict": method})())


class Attributes(dict):
    __getattr__ = dict.get


def test_a_kept_object_may_return_none_for_unknown_attributes():
    optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters())
    assert not UnkeptRates(lambda: [optimizer], [optimizer, Attributes()]).have_changed()
