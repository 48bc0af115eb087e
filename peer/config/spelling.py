"""Decides whether two values, or two names of columns, differ in spelling alone.

Case, separators between words and a full stop at the end are spelling. Signs, digits, brackets and single letters carry
meaning.
"""

import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from peer.config.column_map import ColumnMap, category_key, key
from peer.config.units import Conversion, conversion, split_unit

_LETTER = r"[^\W\d_]"
_CAMEL_CASE = r"(?<=[a-z])(?=[A-Z])"
_HYPHEN = rf"(?<={_LETTER}{{4}})-(?={_LETTER})|(?<={_LETTER})-(?={_LETTER}{{3}})"  # but ER-PR has a minus
_DROPPED_BY_0_4 = re.compile(
    "[kmµ]?g|lbs?|oz|[ckm]?m|in|inch(es)?|ft|y|yrs?|years?|months?|d|days?|h|hours?|min|m?s|mmhg|kpa|mmol|[dm]?l|bpm|k?hz"
    "|c|f|celsius|fahrenheit|percent|pct|eur|usd|gbp"
)


def spelling_key(value: str) -> str:
    """Return a text that is equal for all spellings of a value."""
    text = unicodedata.normalize("NFKC", value).strip().replace("\u2212", "-").replace("\u2013", "-")
    text = re.sub(r"(?<=[^.\s])\.$", "", text)
    text = key(re.sub(f"(?<=[a-z]{{3}}){_CAMEL_CASE}", " ", text))  # but pT1 and HbA1c are one word
    if not re.search(r"\+|-(\W|$)", text):  # beside other signs, a hyphen is one too
        text = re.sub(_HYPHEN, " ", text)
    text = re.sub(rf"(?<={_LETTER})\.(?={_LETTER}| )", " ", text)
    tokens = re.findall(rf"{_LETTER}+|[\d.,]*\d|[^\s_]", text)
    return "".join(token if len(token) > 1 and token.isalpha() else f" {token} " for token in tokens) or text


def respelled(cells: Iterable[str], words: Sequence[str]) -> dict[str, str]:
    """Return the word for each cell that is a spelling of exactly one of `words`."""
    counts = Counter(map(spelling_key, words))
    shared = Counter(map(category_key, words))
    unique = {
        spelling_key(word): word for word in words if counts[spelling_key(word)] == shared[category_key(word)] == 1
    }
    return {cell: unique[spelling_key(cell)] for cell in cells if spelling_key(cell) in unique}


def other_spellings(columns: Collection[str], names: Sequence[str]) -> dict[str, str]:
    """Return a table's name for each of the `columns` that it spells otherwise, if no other name or column competes."""
    present, wanted = set(map(key, names)), set(map(key, columns))
    lacking = {name for name in columns if key(name) not in present}
    found = respelled(lacking, names) if lacking else {}
    claims = Counter(found.values())
    return {name: own for name, own in found.items() if claims[own] == 1 and key(own) not in wanted}


def is_same(name: str, other: str) -> bool:
    """Return whether two column names differ only in spelling, or in a unit that only one of them has."""
    if spelling_key(name) == spelling_key(other):
        return True
    (words, unit), (others, other_unit) = split_unit(name), split_unit(other)
    if unit and other_unit and conversion(unit, other_unit) != Conversion():
        return False
    return spelling_key(words) == spelling_key(others)


def stem(name: str) -> str:
    """Return a name without signs, brackets and a short last word. Names with one stem only look alike."""
    text = re.sub(r"[(\[].*?[)\]]", " ", re.sub(_CAMEL_CASE, " ", name), count=1)
    words = re.findall(r"[^\W_]+", key(text))
    if len(words) > 1 and _DROPPED_BY_0_4.fullmatch(words[-1]):
        words.pop()
    return "".join(words)


def doubtful_matches(saved: ColumnMap) -> dict[str, list[str]]:
    """Describe the matches of each column that `join` of version 0.4.0 may have guessed. It compared only stems."""
    found: dict[str, list[str]] = {}
    for name, own in saved.columns.items():
        if own and stem(own) == stem(name) and not is_same(name, own):
            found[name] = [f"the column {own!r} as {name!r}"]
    for name, words in saved.values.items():
        for own, word in words.items():
            is_spelling = category_key(own) == category_key(word) or spelling_key(own) == spelling_key(word)
            if word and stem(own) == stem(word) and not is_spelling:
                found.setdefault(name, []).append(f"{own!r} as {word!r}")
    return found
