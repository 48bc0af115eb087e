"""1-bit Adam, Deep Gradient Compression and VRA-DGT: a claim of each paper, and the nearest other method."""

import math
from statistics import fmean

import pytest
import torch

from aggregation.codecs import registry as codecs
from aggregation.neighbourhood import Gathered, Inbox
from aggregation.store import MessageLayout
from peer.train.trainer.snapshots import snapshot_form
from tests.acceptance.harness import Net, Quadratic, Task, World, digits, family, iid, method, ring

pytestmark = pytest.mark.slow

SEEDS = (0, 1)


class Sparing(World):
    """A world whose messages leave out the channels that are not due, as those of devices do."""

    def _inbox(self, parts, meta, wired, cov):
        form = MessageLayout(self.method.algorithm.channels, self.task.net.space)
        due = {channel.name for channel in form.levels[form.level(int(self.t.max()), 0)]}
        sent = {name: Gathered(rows if name in due else rows * torch.nan, ids) for name, (rows, ids) in parts.items()}
        return Inbox(meta, sent)

    def compression(self, rounds):
        """Return how many times smaller the snapshots of these rounds are than models, including their headers."""
        space = self.task.net.space
        form = MessageLayout(self.method.algorithm.channels, space)
        sizes = snapshot_form(None, form).sizes_bytes
        return 4 * space.width / fmean(sizes[form.level(round, 0)] for round in rounds)


def trained(algorithm, lr, hidden, rounds=400, **pieces):
    """Return the mean accuracy and the last world of four peers that all exchange with each other."""
    scores = []
    for seed in SEEDS:
        data = digits(seed=seed)
        task = Task.of(data, iid(data, 4, seed), Net((64, hidden, 10)), batch=32)
        world = Sparing(method(algorithm=algorithm, step=("sgd", {"lr": lr}), **pieces), task, seed=seed)
        world.run(rounds, family("complete", 4))
        assert (world.models == world.models[0]).all()
        scores.append(float(world.accuracy().mean()))
    return fmean(scores), world


def test_one_bit_adam_converges_like_adam(figures):
    """400 rounds, of which 15 % are the warm-up. A warm-up without an end is Adam on the mean gradient."""
    about = {"seeds": SEEDS, "source": "Tang et al. 2021"}
    exact, _ = trained(("one-bit-adam", {"warmup": 400}), 0.003, 64)
    found, world = trained(("one-bit-adam", {"warmup": 60}), 0.003, 64)
    lion, _ = trained(("distributed-lion", {"model_every": 1000}), 0.003, 64, sign="sign-vote")
    figures.check("Adam on exact gradients, 400 rounds: accuracy", exact, low=0.95, **about)
    figures.check("1-bit Adam, 60 rounds of warm-up: accuracy", found, low=exact - 0.01, expected="as Adam", **about)
    smaller = world.compression(range(400))
    figures.check("1-bit Adam: times fewer bytes, with the warm-up", smaller, low=5, expected="up to 5", **about)
    figures.check("Distributed Lion, one bit without a warm-up: accuracy", lion, seeds=SEEDS)


def test_dgc_sends_a_thousandth_without_loss_of_accuracy(figures):
    """38,410 parameters, 400 rounds. With all entries and without masking it is SGD with momentum."""
    about = {"seeds": SEEDS, "source": "Lin et al. 2018"}
    dense, _ = trained(("dgc", {"ratio": 1.0, "masking": False}), 0.05, 512)
    found, world = trained("dgc", 0.05, 512)
    sudden, _ = trained(("dgc", {"warmup": 0}), 0.05, 512)
    demo, _ = trained(("decoupled-momentum", {"ratio": 0.001}), 0.003, 512)
    figures.check("SGD with momentum, all entries, 400 rounds: accuracy", dense, low=0.95, **about)
    figures.check("DGC, 0.1 % of the entries: accuracy", found, low=dense - 0.01, expected="as with all", **about)
    smaller = world.compression(range(100, 400))
    figures.check("DGC: times fewer bytes, after the warm-up", smaller, low=270, expected="270 … 600", **about)
    figures.check("DGC: times fewer bytes, with the warm-up", world.compression(range(400)), **about)
    figures.check("DGC without a warm-up: accuracy", sudden, **about)
    figures.check("DeMo, 0.1 % of the coefficients: accuracy", demo, seeds=SEEDS)


class Single(Quadratic):
    """Quadratics whose models are float32, as codecs decode them."""

    def init(self, seed):
        return super().init(seed).float()


def test_vra_dgt_converges_despite_noise(figures):
    """Ring of 16, quadratics whose optima differ by node, messages of 4 bits per entry, no exact messages."""
    task, codec, source = Single.random(16, 20), {"name": "lattice", "bits": 4}, "Zhao & Liu 2025"

    def distances(algorithm, kind=Sparing, **options):
        """Return dist² to the optimum, as means over the 50 rounds before rounds 200 and 500."""
        world = kind(method(algorithm=algorithm, step=("sgd", {"lr": 0.1})), task, **options)
        found = [float((world.run(1, ring(16)).models - task.optimum()).square().sum(1).mean()) for _ in range(500)]
        return fmean(found[150:200]), fmean(found[450:])

    vra = {"codec": codec, "least": 1e-6, "model_every": 1000}
    early, late = distances(("vra-dgt", {**vra, "power": 1.0}))
    _, unfiltered = distances(("vra-dgt", {**vra, "power": 0.0}))
    _, plain = distances("gradient-tracking", World, codec=codecs.build("lattice", {"bits": 4}))
    _, beer = distances(("beer", {"codec": codec}), World)
    order = math.log(early / late) / math.log(475 / 175)
    figures.check("VRA-DGT, 4 bits: dist² falls as 1/k to the power of", order, low=0.8, expected=1.0, source=source)
    figures.check("VRA-DGT, 4 bits, ring16: dist² after 500 rounds", late, high=0.1, source=source)
    figures.check("the same without its filter (power = 0)", unfiltered, low=10 * late, source=source)
    figures.check("gradient tracking with the same codec", plain, low=10 * late, source=source)
    figures.check("BEER with the same codec", beer)
