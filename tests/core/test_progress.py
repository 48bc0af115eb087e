"""The rule that ends the training."""

import random

from peer.core.progress import ProgressMonitor, Verdict, WeightedCurve
from peer.core.rounds.early_stopping import PlateauBackoff


def stop_of(sites, *, is_robust=False, changes_every=10**9):
    """Return the round and the reason of the first version. `sites` are pairs of a weight and `loss(round)`."""
    monitors = [ProgressMonitor(50) for _ in sites]
    for round in range(1000):
        for monitor, (_, loss) in zip(monitors, sites, strict=True):
            if round % changes_every == 0:
                monitor.begin(b"%d" % round)
            monitor.note_loss(1, loss(round))
        curves = [WeightedCurve(one.curve.losses, weight) for one, (weight, _) in zip(monitors, sites, strict=True)]
        monitors[0].judge([curve for curve in curves if curve.losses], is_robust=is_robust)
        if monitors[0].verdict is not Verdict.TRAIN:
            return round + 1, monitors[0].verdict
    return None


def falls_until_300(round):
    return 2.0 - min(round, 300) / 200


def test_tiny_gains_are_no_progress():
    assert stop_of([(1.0, lambda round: 1.0 - 1e-5 * round)]) == (60, Verdict.VERSION_FLAT)


def test_small_site_that_still_improves_outweighs_a_large_flat_one():
    assert stop_of([(0.8, lambda _: 0.5), (0.2, falls_until_300)]) == (360, Verdict.VERSION_FLAT)


def test_one_lucky_round_does_not_end_a_noisy_descent():
    rng = random.Random(1)
    round, _ = stop_of([(1.0, lambda round: falls_until_300(round) + rng.gauss(0, 0.1) - (round == 40))])
    assert 340 <= round <= 500


def test_liar_neither_ends_nor_prolongs_the_training_under_a_robust_rule():
    honest = [(0.25, falls_until_300)] * 3
    assert stop_of([*honest, (0.25, float)])[0] == 60
    for lie in (float, lambda round: -round):
        assert stop_of([*honest, (0.25, lie)], is_robust=True)[0] == 360


def test_steady_changes_postpone_a_version_by_four_times_the_patience():
    assert stop_of([(1.0, lambda _: 0.5)], changes_every=20) == (200, Verdict.VERSION_OVERDUE)


def test_restarted_site_continues_its_published_curve():
    before, after = ProgressMonitor(50), ProgressMonitor(50)
    before.begin(b"period")
    for _ in range(3):
        before.note_loss(500, 0.5)
    after.begin(b"period", before.curve)
    assert (after.curve.rounds, after.curve.losses) == (30, (0.5, 0.5, 0.5))


def test_rounds_slow_down_only_if_no_version_will_end_them():
    for patience, verdict in ((0, Verdict.SLOW_DOWN), (50, Verdict.TRAIN)):
        monitor = ProgressMonitor(patience, PlateauBackoff(patience=3, interval_s=1.0, max_s=60.0))
        for _ in range(5):
            monitor.round_ended(0.5, 0.5, None)
        assert (monitor.verdict, monitor.rest_s > 0) == (verdict, not patience)
