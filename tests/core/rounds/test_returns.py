"""The mix that has a fifth of the rows again."""

from peer.core.rounds.returns import TOGETHER, Returns


def reported(*mixes, online=None):
    """Each site has an eighth of the rows. A site is online when the mix has it, unless `online` is given."""
    returns = Returns(lambda sites: len(sites) / 8)
    return [returns.note_mix(set(mates), set(online or mates)) for mates in mixes]


def test_sites_that_return_one_by_one_count_together_and_once():
    assert reported("abc", "a", "a", "ab", "abc", "abc") == [0, 0, 0, 0, 3, 0]


def test_small_sites_that_return_at_other_times_do_not_count():
    assert not any(reported("abc", "a", *["ab"] * TOGETHER, "abc"))


def test_newcomers_and_slow_sites_have_not_returned():
    assert not any(reported("a", "a", "abc"))
    assert not any(reported("abc", "a", "a", "abc", online="abc"))
