"""Checks of a message that survive a change of its wording."""

import re


def mentions(text: str, words: str) -> bool:
    """Return whether `text` has these words. ` … ` stands for any other words, as in "net.max_link … net.max_links"."""
    assert words, "every text has no words"
    return re.search(".*".join(map(re.escape, words.split(" … "))), text, re.DOTALL) is not None
