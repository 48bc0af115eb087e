"""When a failing script counts as a training member."""

from peer.core.versions.failures import FIRST_TRIAL_S, TRIAL_GROWTH, Withdrawal


def test_trials_become_rare_until_a_new_step():
    withdrawal = Withdrawal()
    first, second = FIRST_TRIAL_S, FIRST_TRIAL_S * TRIAL_GROWTH
    for now, num_failures, is_withdrawn in [
        (0, 1, False),
        (1, 2, True),
        (1 + first, 2, False),
        (100, 3, True),
        (100 + first, 3, True),
        (100 + second, 3, False),
        (200, 4, True),
        (201, 0, False),
    ]:
        withdrawal.note(num_failures, now, is_up=True)
        assert withdrawal.is_withdrawn == is_withdrawn, now
