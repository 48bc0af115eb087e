"""Changed settings that are tidied away are those that nobody will need again."""

from peer.core.admission.revisions import DatedRevision, Revision, in_force, superseded
from peer.core.messages import PeerId

ADA = PeerId("ada")


def test_a_change_stays_when_the_one_after_it_was_taken_back() -> None:
    first, second = (DatedRevision(at, ADA, Revision({"rounds.total": at})) for at in (1, 2))
    undo = DatedRevision(10, ADA, Revision(undoes=2))
    assert superseded([first, second], [], before=5) == [first]
    assert first not in superseded([first, second, undo], [], before=5)
    assert in_force([first, second, undo], 0) == [first]
