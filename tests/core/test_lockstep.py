"""Scripts of an asynchronous swarm stay near the same epoch."""

import pytest

from peer.core.lockstep import SLEEP_S, Lockstep


@pytest.mark.parametrize("round_s", [(1, 1, 1), (1, 2, 1), (1, 3, 7)])
def test_fast_sites_end_with_the_slowest_one_which_never_waits(round_s):
    sites = [Lockstep(rate=0) for _ in round_s]
    rounds, due = [0] * 3, list(round_s)
    for now in range(1, 100 * max(round_s) + 1):
        for own, site in enumerate(sites):
            if due[own] == now:
                site.note_round(rounds[own] / 4, round_s[own], now)
                for other in set(sites) - {site}:
                    other.note_report(own, rounds[own] / 4, now)
                rounds[own] += 1
        for own, site in enumerate(sites):
            if due[own] <= now and not site.is_ahead(range(3), now):
                due[own] = now + round_s[own]
    assert min(rounds) == 100
    assert max(rounds) <= 102


def after_rounds(*epochs, rate=2.0):
    site = Lockstep(rate)
    site.note_report("b", 0.0, now=0)
    for one in epochs:
        site.note_round(one, round_s=0.1, now=0)
    return site


def test_nobody_waits_for_a_site_that_is_gone_or_makes_no_progress():
    site = after_rounds(1, 2)
    site.note_report("b", 0.0, now=5)
    assert site.is_ahead(["b"], now=5)
    assert not site.is_ahead([], now=5)
    assert not site.is_ahead(["b"], now=SLEEP_S)


def test_a_site_waits_for_exchanges_only_after_an_epoch_and_for_a_limited_time():
    assert not after_rounds(0.25, 0.5, 0.75).lacks_exchanges(["b"], now=0)
    assert not after_rounds(1, 2, 3, rate=0.5).lacks_exchanges(["b"], now=0)
    site = after_rounds(0.5, 1)
    assert site.lacks_exchanges(["b"], now=0)
    assert not site.lacks_exchanges(["b"], now=SLEEP_S)
    assert not site.lacks_exchanges([], now=0)
    site.note_exchange()
    assert not site.lacks_exchanges(["b"], now=0)
