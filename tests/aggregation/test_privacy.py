"""Noise over what a round changed: bounded, of the right size, secret, and the same for the same steps alone."""

import numpy as np
import pytest
import torch

from aggregation import privacy
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace
from aggregation.privacy import GaussianMechanism, normal
from aggregation.seeding import rows_rng

MODEL = torch.nn.Sequential(torch.nn.Linear(40, 50), torch.nn.BatchNorm1d(50))
SPACE = ParamSpace.from_module(MODEL)
KEY = b"known to one device"


def ctx(round):
    return Ctx.single(t=round, lr=0.1, neighbours=1, space=SPACE, rng=rows_rng(1, b"swarm", ["a"], [round]))


def hidden(noise, change, round=0, start=0.0):
    x0 = torch.full((1, SPACE.width), start)
    x = x0 + change
    (name,) = noise.hide(x0, x, ctx(round), [0])
    return x - x0, name


def trained(x):
    return torch.cat([x[0, span] for span in SPACE.trained])


def test_a_long_way_is_shortened_and_a_short_one_is_not():
    for length, after in ((10.0, 2.0), (0.5, 0.5)):
        change = torch.zeros(1, SPACE.width)
        change[0, 3], change[0, 7] = 0.6 * length, -0.8 * length
        moved, _ = hidden(GaussianMechanism(clip=2.0, noise=1e-9), change)
        assert torch.allclose(moved, change * after / length, atol=1e-6)


def test_noise_is_normal_and_of_the_size_that_is_asked_for():
    moved, _ = hidden(GaussianMechanism(clip=3.0, noise=2.0, secret=KEY), torch.zeros(1, SPACE.width))
    drawn = np.sort(trained(moved).double().numpy() / 6.0)
    assert drawn.std() == pytest.approx(1.0, abs=0.06)
    assert abs(drawn.mean()) < 0.07
    many = np.sort(normal(b"seed", 100_001))
    share = np.arange(1, len(many) + 1) / len(many)
    normals = torch.special.ndtr(torch.from_numpy(many)).numpy()
    assert np.abs(share - normals).max() < 1.63 / np.sqrt(len(many))  # Kolmogorov and Smirnov, 1 %
    assert abs(np.corrcoef(many[:-1], normal(b"seed", 100_001)[1:])[0, 1]) < 0.02


def test_running_statistics_stay_as_they_were():
    moved, _ = hidden(GaussianMechanism(1.0, 1.0), torch.ones(1, SPACE.width))
    assert all(not moved[0, span].any() for span in SPACE.untrained)
    assert SPACE.untrained


def test_the_same_steps_give_the_same_message_and_others_never_the_same_noise():
    """Of two messages with the same noise, the difference would tell what was hidden."""
    noise, still = GaussianMechanism(1.0, 1.0, KEY), torch.zeros(1, SPACE.width)
    first, name = hidden(noise, still)
    again, same = hidden(noise, still)
    assert torch.equal(first, again)
    assert name == same
    little = still.clone()
    little[0, 0] = 1e-3
    for other, one in (hidden(noise, little), hidden(noise, still, round=1), hidden(noise, still, start=1.0)):
        assert one != name
        assert float(trained(other - first).std()) == pytest.approx(2**0.5, abs=0.1)


def test_without_the_secret_nobody_knows_the_noise():
    still = torch.zeros(1, SPACE.width)
    ours, _ = hidden(GaussianMechanism(1.0, 1.0, KEY), still)
    for guess in (b"", b"another"):
        theirs, _ = hidden(GaussianMechanism(1.0, 1.0, guess), still)
        assert float(trained(ours - theirs).std()) == pytest.approx(2**0.5, abs=0.1)


def test_pieces_of_a_large_model_have_noise_of_their_own(monkeypatch):
    monkeypatch.setattr(privacy, "PIECE_ENTRIES", 100)
    moved, _ = hidden(GaussianMechanism(1.0, 1.0, KEY), torch.zeros(1, SPACE.width))
    assert not torch.equal(moved[0, :100], moved[0, 100:200])


@pytest.mark.parametrize("count", [0, 1, privacy.CACHED_ENTRIES + 1, 3 * privacy.CACHED_ENTRIES])
def test_no_piece_of_the_noise_repeats_another(count):
    assert len(set(normal(b"seed", count).tolist())) == count
