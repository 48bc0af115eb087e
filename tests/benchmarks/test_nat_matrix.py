"""The matrix of NAT kinds: its tables and its part of the page."""

import pytest

from benchmarks.nat_matrix import COMMAND, Circumstances, PairResult, failures, page_part, summary
from benchmarks.page_parts import markers
from tests.manual import text_of

ABOUT = Circumstances(command="matrix", date="2026-01-01", machine="2 cores")


def direct(one: str, other: str, **more: object) -> PairResult:
    fields: dict[str, object] = {
        "exchanged": True,
        "path": "direct",
        "transport": "tcp",
        "link_s": 0.5,
        "first_byte_s": 1.0,
        "direct_s": 2.0,
        "direct_bytes": 2_000_000,
        "relay_bytes": 8_000,
    }
    return PairResult(one=one, other=other, **(fields | more))  # type: ignore[arg-type]  # as the struct has them


def relayed(one: str, other: str) -> PairResult:
    return PairResult(one=one, other=other, exchanged=True, path="relayed", link_s=0.7, first_byte_s=1.5)


def test_table_shows_every_pair_from_both_sides() -> None:
    part = page_part([direct("public", "symmetric"), relayed("symmetric", "symmetric")], ABOUT)
    assert "| **public** |  | TCP |" in part
    assert "| **symmetric** | TCP | relay |" in part
    assert "| public : symmetric | TCP | 0.50 s | 1.00 s | 2.00 s | 2000 kB | 8 kB |" in part
    assert "| symmetric : symmetric | relay | 0.70 s | 1.50 s | - | 0 kB | 0 kB |" in part


def test_runs_of_one_pair_that_differ_are_counted() -> None:
    runs = [
        direct("public", "public"),
        direct("public", "public", transport="udp"),
        PairResult(one="public", other="public"),
    ]
    assert "| **public** | **none** 1/3, QUIC 1/3, TCP 1/3 |" in page_part(runs, ABOUT)


def test_nothing_is_wrong_with_what_cannot_be_better() -> None:
    assert failures([direct("public", "public"), relayed("symmetric", "restricted")]) == []


@pytest.mark.parametrize(
    ("result", "complaint"),
    [
        (relayed("restricted", "restricted"), "stayed relayed although"),
        (PairResult(one="symmetric", other="symmetric"), "stayed unconnected"),
        (PairResult(one="public", other="public", error="broken"), "broken"),
        (direct("public", "public", relay_bytes=500_000), "500000 bytes with the relay"),
    ],
)
def test_what_falls_short_is_named(result: PairResult, complaint: str) -> None:
    (line,) = failures([result])
    assert complaint in line
    assert line.startswith(f"{result.one}:{result.other}")


def test_summary_takes_medians_and_counts_only_what_can_be_direct() -> None:
    results = [direct("public", "public", direct_s=1.0), direct("public", "public", direct_s=5.0)]
    said = "\n".join(summary([*results, relayed("symmetric", "symmetric"), relayed("public", "restricted")]))
    assert "3 pairs, 4 runs: models exchanged in 4 of 4" in said
    assert "Direct path in 2 of 3 runs" in said
    assert "median 3.00 s, worst 5.00 s (2 runs)" in said


def test_table_has_its_place() -> None:
    assert [text_of("benchmarks/README.md").count(marker) for marker in markers(COMMAND)] == [1, 1]
