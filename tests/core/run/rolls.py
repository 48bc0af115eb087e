"""Rolls from text."""

from collections import Counter

from peer.core.run.roll import MixSites, Roll


class RollWriter:
    """Writes the roll of site A. A word is a round: capitals train, and small letters are mixed without steps.

    Sites after "/" are online, but not mixed. Those after "!" have also lost their link.
    """

    def __init__(self, roll=None, round=0):
        self.roll, self.round, self.steps = roll or Roll(), round, Counter()

    def mix(self, word, passes=1):
        rest, _, unlinked = word.partition("!")
        mixed, _, slow = rest.partition("/")
        for site in mixed:
            self.steps[site.upper()] += site.isupper()
            self.roll.steps.note(site.upper(), self.round, self.steps[site.upper()])
        rounds = range(self.round, self.round + passes)
        self.roll.note_mix(MixSites("A", rounds, {*mixed.upper(), *slow, *unlinked}, set(mixed.upper()), set(unlinked)))
        self.round = rounds.stop
        return self.roll

    def play(self, text):
        for word in text.split():
            self.mix(word)
        return self.roll


def roll_of(text):
    return RollWriter().play(text)
