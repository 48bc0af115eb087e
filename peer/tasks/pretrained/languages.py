"""Guesses whether texts are in another language than English, and measures how much of them a tokenizer knows.

The guess uses letters and frequent short words, so it can miss a language with plain Latin letters.
"""

import re
from collections.abc import Sequence
from typing import Any

FOREIGN_WORDS = 0.15  # share of a text's words that makes it foreign
FOREIGN_TEXTS = 0.2  # share of foreign texts that needs a multilingual model
HEAD_CHARS = 2000  # of each text

_WORD = re.compile(r"[^\W\d_]+")
_COMMON = """
    der das und ist nicht ich ein eine einen mit sich auf zu den dem von sie wir sehr auch aber bei wie habe mein
    le les des du une est pas je pour que qui dans avec sur vous nous mais ce il au de
    el los las una por para con es muy pero como se del mi la
    di che non sono della molto gli questo uma não com foi muito meu minha
    het een niet ik zijn voor maar naar heb och att det jag inte som har og ikke jeg
    nie jest jak bardzo na ja ei oli että bir bu ve ile çok
    yang dan tidak ini saya dengan untuk itu ang mga ako hindi ng sa kwa ya wa ni hai nahi
"""
_OTHER_WORDS = frozenset(_COMMON.split())
"""Frequent short words of other languages with Latin letters, which are rare in English."""

_ENGLISH_WORDS = frozenset(["the", "and", "with", "of", "my", "you", "that", "this", "have", "what", "how", "it"])


def are_foreign(texts: Sequence[str]) -> bool:
    """Return whether many of `texts` are not English, judged by their letters and their short words."""
    judged = [_is_foreign(words) for text in texts if (words := _WORD.findall(text[:HEAD_CHARS]))]
    return bool(judged) and sum(judged) >= FOREIGN_TEXTS * len(judged)


def _is_foreign(words: list[str]) -> bool:
    num_other = sum(not word.isascii() or word.lower() in _OTHER_WORDS for word in words)
    num_english = sum(word.lower() in _ENGLISH_WORDS for word in words)
    return num_other > num_english and num_other >= FOREIGN_WORDS * len(words)


def unknown_share(texts: Sequence[str], tokenizer: Any) -> float:
    """Return the share of unknown tokens in a text, as the mean over `texts`.

    Each text counts the same, because a whole sentence in an unknown script may be a single token.
    """
    tokens = tokenizer([text[:HEAD_CHARS] for text in texts], add_special_tokens=False, verbose=False)["input_ids"]
    shares = [numbers.count(tokenizer.unk_token_id) / len(numbers) for numbers in tokens if numbers]
    return sum(shares) / len(shares) if shares else 0.0
