"""How much a member's document holds of whom it let in and threw out; and when nobody needs it any more."""

from peer.admission import statements
from peer.core.messages import Grant, PeerId
from peer.state.documents import MAX_DOCUMENT_BYTES, DocumentStore, document_bytes
from peer.state.key_values import KeyValues
from peer.state.retention import Retention
from tests.state.authors import Author

AT = 1_800_000_000_000 << 11


def write(document: dict[tuple[str, str], str], changes: statements.Changes) -> None:
    document.update({key: text for key, text in changes.items() if text is not None})
    for key in [key for key, text in changes.items() if text is None]:
        document.pop(key, None)


def test_a_document_holds_the_uses_of_two_thousand_tickets() -> None:
    document: dict[tuple[str, str], str] = {}
    for number in range(2000):
        grant = Grant(bytes(32), bytes(32), False, AT + number, number.to_bytes(16, "little"), 1)
        write(document, statements.compact_uses(statements.statements_in(document), lambda invitation, peer: True))
        write(document, statements.record_use(grant, PeerId(f"{number:052}")))
    assert document_bytes(document) < MAX_DOCUMENT_BYTES
    said = statements.statements_in(document)
    assert len(said.admitted) + sum(said.settled.values()) == 2000


def test_who_has_invited_a_thousand_can_be_banned_without_them() -> None:
    guests = [Grant(bytes(32), bytes(32), False, 1, signature=number.to_bytes(64, "big")) for number in range(1000)]
    document: dict[tuple[str, str], str] = {}
    banned = Author("banned").identity.peer_id
    write(document, statements.vote_to_ban(banned, "", 1, guests))
    assert document_bytes(document) < MAX_DOCUMENT_BYTES
    assert len(statements.statements_in(document).guests[banned]) == 1000
    write(document, statements.withdraw_ban(banned))
    assert document == {}


def test_a_document_that_only_shows_its_authors_own_grants_goes_with_it() -> None:
    documents, gone, founder = DocumentStore(), Author("gone"), Author("founder")
    for author, about in ((gone, gone), (founder, gone)):
        assert not documents.apply(author.write({("allowed", about.identity.peer_id): '"AAAA"'}))
    keeping = Retention(Author("own").key, documents, KeyValues(), lambda author: False)
    assert keeping.forget() == [gone.key]


def test_a_ban_keeps_the_model_if_it_is_marked_or_older_than_0_6() -> None:
    peer = Author("banned").identity.peer_id
    ban = statements.vote_to_ban(peer, "", 1, None)
    updated = {("member", "capabilities"): '["can:0.6.0"]'}

    def kept(changes):
        return statements.statements_in({key: text for key, text in changes.items() if text}).keeps_model

    assert kept(ban) == kept(ban | updated | statements.keep_model(peer, 1)) == {peer}
    assert not kept(ban | updated | statements.keep_model(peer, None))
