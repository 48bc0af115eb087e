"""A swarm to look at, with members whose names are markup."""

import math

from peer.status.device import CommonStatus, Finding, GainStatus, NeighbourRow, Status
from peer.status.history import Point
from peer.status.members import PeerRow
from peer.status.picture import SwarmGraph
from peer.status.recent_rounds import RoleRow, RoundRow
from peer.status.view import View, view_of
from peer.store.daily_totals import DailyTotals
from tests.control.a_status import PEER, a_status

NOW_S = 1_797_000_000.0
MARKUP = '<img src=x onerror="document.title=`taken`">'
NUM_ROUNDS = 412


def members() -> tuple[PeerRow, ...]:
    names = ("laptop", "study", "hall-pi", MARKUP, "<script>document.title='taken'</script>", "grandma", "attic")
    states = ("here", "alive", "alive", "alive", "alive", "suspected", "lost")
    return tuple(
        PeerRow(
            peer=PEER if place == 0 else f"12D3KooWmember{place}{'abcdefgh'[place] * 8}",
            name=name,
            state=state,
            since_s=NOW_S - 3 * 86_400,
            path=("", "direct", "relayed")[place % 3],
            round=NUM_ROUNDS - place * place,
            accuracy=0.969 - place / 200 if place != 4 else None,
            relays=place == 2,
        )
        for place, (name, state) in enumerate(zip(names, states, strict=True))
    )


def history() -> list[Point]:
    points = []
    for number in range(0, NUM_ROUNDS + 1, 2):
        mean = 0.96 - 0.85 * math.exp(-number / 20) + 0.004 * math.sin(number)
        spread = 0.006 + 0.03 * math.exp(-number / 60)
        points.append(
            Point(
                at_s=int(NOW_S) - 20 * (NUM_ROUNDS - number),
                round=number,
                accuracy=mean + spread * math.sin(number / 3) / 2,
                mean=mean,
                least=mean - spread,
                most=mean + spread,
                members=4 if 150 <= number < 220 else 7,
            )
        )
    return points


DAY = DailyTotals(
    date="2026-12-11", received_bytes=12_345_678, sent_bytes=9_876_543, written_bytes=38_000_000, computed_s=371.0
)
CARES = (
    Finding("clock", "problem", "The clock of this device is 7 minutes behind.", "Set it: `timedatectl set-ntp true`."),
    Finding("disk", "problem", f"Not saved: {MARKUP}.", "`murmuration store` shows what can go."),
)


GAIN = GainStatus(together=0.905, alone=0.762, rounds_alone=10, members=3, rows=1042)


def a_round(number: int, **names: tuple[str, ...]) -> RoundRow:
    """Return a round in which the members with these names, which are also their peer ids, had these roles."""
    roles = (RoleRow(role=role, count=len(some), peers=some, names=some) for role, some in names.items())
    return RoundRow(round=number, roles=tuple(roles))


def a_view(**changes: object) -> View:
    status: Status = a_status(
        **{
            "state": "training", "round": NUM_ROUNDS, "total_rounds": 1000, "accuracy_mixed": 0.969,
            "num_neighbours": 4, "num_neighbours_linked": 4, **changes,
        }
    )  # fmt: skip
    return view_of(status, members(), CARES, DAY, history(), NOW_S)


def a_swarm(size: int, **changes: object) -> View:
    """Return the view of hospitals without a common test set. Member i has 100 (i + 1) rows, and member 1 relays.

    Each member's neighbours are one and seven places away. The link to the last member is relayed.
    """
    peers = [PEER, *(f"12D3KooWmember{place:08}" for place in range(1, size))]
    names = ["cleveland@ward", "budapest@lab", "long-beach@pc7", MARKUP, *(f"site-{n}@host" for n in range(4, size))]
    edges = [
        (peers[place], peers[(place + step) % size]) for place in range(size) for step in (1, 7, 2)[: 2 + (size < 7)]
    ]
    near = sorted({end for ends in edges if PEER in ends for end in ends} - {PEER})
    paths = dict.fromkeys(near, "direct") | {peers[-1]: "relayed"}
    rows = [
        PeerRow(
            peer=peer,
            name=names[place],
            state={0: "here", 20: "suspected", 30: "lost"}.get(place, "alive"),
            since_s=NOW_S - 600,
            path=paths.get(peer, ""),
            round=NUM_ROUNDS,
            accuracy=0.8 + place % 10 / 100,
            relays=place == 1,
            samples=100 * (place + 1),
        )
        for place, peer in enumerate(peers)
    ]
    neighbours = tuple(
        NeighbourRow(peer=peer, linked=True, path=paths[peer], round=NUM_ROUNDS, age_s=60.0 if place == 1 else 0.2)
        for place, peer in enumerate(near)
    )
    status = a_status(
        **{
            "state": "training", "round": NUM_ROUNDS, "accuracy_mixed": 0.9375, "has_common_test": False,
            "common": CommonStatus(value=0.842, members=size, rows=19 * size), "neighbours": neighbours, "gain": GAIN,
            "num_members": size, "num_neighbours": len(near), "num_neighbours_linked": len(near), **changes,
        }
    )  # fmt: skip
    graph = SwarmGraph(edges, {row.peer: row.samples for row in rows})
    return view_of(status, rows, (), DAY, history(), NOW_S, graph)
