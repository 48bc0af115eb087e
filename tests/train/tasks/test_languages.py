"""The guess whether texts need a multilingual model."""

import csv
from pathlib import Path

import pytest

from peer.tasks.pretrained.languages import are_foreign

QUESTIONS = Path(__file__).parents[3] / "examples" / "questions" / "a.csv"
FOREIGN = [
    "อาหารอร่อยมากและพนักงานบริการดี",
    "我的卡还没有到",
    "Моя карта ещё не пришла",
    "بطاقتي لم تصل بعد",
    "Meine Karte ist noch nicht angekommen",
    "Je ne trouve pas ma carte",
    "Mi tarjeta no ha llegado",
    "Kartu saya belum sampai",
    "Thẻ của tôi chưa đến",
]


@pytest.fixture(scope="module")
def english() -> list[str]:
    with QUESTIONS.open(encoding="utf-8") as file:
        return [row["text"] for row in csv.DictReader(file)]


def test_english_is_english_with_names_and_emoji(english: list[str]) -> None:
    assert not are_foreign(english)
    assert not are_foreign(["We had a great time at the café with José last night 😀"])
    assert not are_foreign(["123", ""])


@pytest.mark.parametrize("text", FOREIGN)
def test_another_language_counts_also_beside_english(english: list[str], text: str) -> None:
    assert are_foreign([text, *english[:3]])
