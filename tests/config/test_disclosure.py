"""The policy for what leaves a device, the declarations of published records, and their table in the manual."""

import re
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import pytest

from peer.config.disclosure import RULES, Disclosure
from peer.core.messages import Manifest
from peer.core.sources import Source, sources_of
from peer.core.versions.posts import MemberPosts
from peer.evaluation.metrics import EvaluationResult, Sums
from peer.state.member_report import MemberReport
from peer.status.site_figures import SiteFigures

PAGE = Path(__file__).parents[2] / "docs" / "training" / "data-protection.md"


def posts() -> Iterator[type]:
    for hint in typing.get_type_hints(MemberPosts).values():
        yield from (kind for kind in typing.get_args(hint) if hasattr(kind, "__struct_fields__"))


@pytest.mark.parametrize("record", [Manifest, MemberReport, SiteFigures, *posts()])
def test_each_published_field_declares_its_source(record: type) -> None:
    assert set(sources_of(record)) == set(record.__struct_fields__)


def test_a_field_without_a_source_cannot_be_published() -> None:
    class Forgetful(msgspec.Struct):
        round: Annotated[int, Source.PUBLIC] = 0
        oldest: float = 103.0

    with pytest.raises(TypeError, match="oldest"):
        Disclosure().redact(Forgetful())


def test_the_manual_has_the_rule_of_each_source() -> None:
    rows = re.findall(r"(?m)^\| (.+?) \| (\d+|-) \| (yes|no) \| (yes|no) \|", PAGE.read_text())
    written = {
        name: (int(least.strip("-") or 0), noise == "yes", secret == "yes") for name, least, noise, secret in rows
    }
    assert written == {source.value: RULES[source] for source in Source}


@pytest.mark.parametrize(
    ("sums", "persons", "has_score", "has_loss"),
    [
        (Sums("mean", (50, 60)), 4, False, False),
        (Sums("mean", (50, 60)), 5, True, False),
        (Sums("r2", (1, 6, 36, 60)), 9, False, False),
        (Sums("r2", (1, 6, 36, 60)), 10, True, True),
    ],
)
def test_held_out_figures_need_enough_persons(sums: Sums, persons: int, has_score: bool, has_loss: bool) -> None:
    found = EvaluationResult(data="", samples=60, metric="", value=0.5, sums=sums, log_loss=0.3, persons=persons)
    shared = Disclosure().shareable(found) or found.without_figures()
    assert (shared.sums is not None, shared.log_loss is not None) == (has_score, has_loss)
