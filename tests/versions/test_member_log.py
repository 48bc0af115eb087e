"""The report shows the rounds that a site has missed, however late the members declare it offline."""

from dataclasses import replace

import msgspec
import pytest

from peer.core.marks import mark_of
from peer.core.run.course import Course, Outage
from peer.core.run.outages import witnessed
from peer.core.run.roll import MixSites, Roll
from peer.versions.ledger import Ledger, MemberEvent
from peer.versions.member_log import MemberLog, outages_in
from peer.versions.report.plots import online_spans
from tests.core.versions.test_planning import survey_of


class Files:
    ledger = Ledger()

    async def update_ledger(self, **changes):
        self.ledger = msgspec.structs.replace(self.ledger, **changes)


def note_mix(roll, round, is_dead, is_unlinked, is_silent):
    online, mixed = ({"A"} if is_out else {"A", "B"} for is_out in (is_dead, is_silent))
    roll.note_mix(MixSites("A", range(round, round + 1), online, mixed, {"B"} if is_unlinked else set()))


@pytest.mark.parametrize("noted_every", [1, 3, 45])
@pytest.mark.parametrize(
    ("unlinked", "silent", "dead", "spans"),
    [
        (range(18, 40), range(18, 40), range(36, 40), [(0, 18), (40, 50)]),
        (range(18, 25), range(18, 30), (), [(0, 18), (30, 50)]),  # its trainer starts later than its links
        (range(18, 51), range(18, 51), range(36, 51), [(0, 18)]),
        (range(18, 20), range(18, 20), (), [(0, 50)]),
        ((), range(18, 40), (), [(0, 50)]),  # it is only slow
        (range(51), range(51), (), [(0, 50)]),  # these two members cannot link
    ],
)
async def test_outages_have_their_rounds(noted_every, unlinked, silent, dead, spans):
    files, roll = Files(), Roll()
    log = MemberLog(files, "A")
    both = survey_of({"A": "improving", "B": "improving"})
    for round in range(51):
        note_mix(roll, round, *(round in rounds for rounds in (dead, unlinked, silent)))
        if round % noted_every == 0:
            await log.note(replace(both, learners=frozenset("A")) if round in dead else both, round, roll)
    found = online_spans(files.ledger.events, 50)
    assert found == {"A": [(0, 50)], "B": spans}


async def test_a_site_that_reconnects_before_it_trains_has_one_outage():
    files, roll = Files(), Roll()
    log = MemberLog(files, "A")
    both = survey_of({"A": "improving", "B": "improving"})
    dead, silent = range(14, 20), range(10, 30)
    for round in range(40):
        await log.note(replace(both, learners=frozenset("A")) if round in dead else both, round, roll)
        note_mix(roll, round, *(round in rounds for rounds in (dead, range(10, 20), silent)))
    events = [(event.round, event.kind) for event in files.ledger.events if event.peer == "B"]
    assert events == [(0, "joined"), (10, "offline"), (30, "online")]


async def test_an_outage_that_ends_between_two_mixes_of_a_round_is_recorded_once():
    files, roll = Files(), Roll()
    log = MemberLog(files, "A")
    for mix in range(40):
        note_mix(roll, mix // 2, False, mix in range(10, 21), mix in range(10, 21))
        await log.note(survey_of({"A": "improving", "B": "improving"}), mix // 2, roll)
    events = [(event.round, event.kind) for event in files.ledger.events if event.peer == "B"]
    assert events == [(0, "joined"), (5, "offline"), (10, "online")]


@pytest.mark.parametrize(
    ("offline", "online", "outages"),
    [
        ({"B": 110}, {"B": 130}, [("B", 10, 30)]),
        ({"B": 110}, {}, [("B", 10, None)]),
        ({"B": 20}, {"B": 130}, [("B", 0, 30)]),
        ({"B": 20}, {"B": 90}, []),  # before the last version
        ({"banned": 110}, {}, []),
        ({"B": 110, "C": 110}, {"B": 130, "C": 131}, [("B", 10, 30), ("C", 10, 31)]),
        ({"B": 110, "C": 110, "D": 111}, {"B": 130, "C": 131, "D": 135}, []),  # this device was cut off
    ],
)
def test_events_give_the_outages_since_the_last_version(offline, online, outages):
    kinds = {"joined": dict.fromkeys("ABCD", 0), "offline": offline, "online": online}
    events = [MemberEvent(0, round, peer, kind) for kind, rounds in kinds.items() for peer, round in rounds.items()]
    found = outages_in(events, dict.fromkeys("ABCD", 0.25), range(100, 140))
    assert set(witnessed({"A": Course(outages=found)})["A"]) == {
        Outage(mark_of(peer), 0.25, first, last) for peer, first, last in outages
    }
