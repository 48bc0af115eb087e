"""Grants and statements that are signed and make no sense: whoever judges them must go on judging."""

import base64
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.admission.statements import statements_in
from peer.core.messages import Grant
from peer.identity import public_key_of
from peer.state.schema import TYPES
from tests.core.admission.people import FOUNDER, Member, chain, granted, person, rules

ANN, EVE = person("ann"), person("eve")
INVITER = granted(FOUNDER, EVE, may_invite=True)


@pytest.mark.parametrize("inviter", [b"x", b"x" * 31])
def test_an_inviter_without_a_whole_key(inviter: bytes) -> None:
    """Such a grant in one record, or in the document of any member, would end the daemons of all."""
    grants = (INVITER, granted(EVE, ANN, inviter=inviter, invitation=b"i", uses=1))
    reader = Member(FOUNDER, rules())
    assert reader.policy.rejection_reason(ANN.public_key, grants) == "broken_chain"
    hostile = Member(
        EVE, rules(), allowed={EVE.peer_id: grants, ANN.peer_id: grants}, admitted={(b"i", ANN.peer_id): 1}
    )
    reader.bans = {EVE.peer_id}
    reader.read(hostile, Member(ANN, rules(), allowed={ANN.peer_id: grants}, admitted={(b"i", EVE.peer_id): 1}))
    assert reader.policy.rejection_reason(ANN.public_key, grants) == "broken_chain"


def packed(grants: tuple[Grant, ...]) -> str:
    return msgspec.json.encode(base64.b64encode(msgspec.msgpack.encode(grants)).decode()).decode()


names = st.sampled_from([FOUNDER.peer_id, ANN.peer_id, EVE.peer_id, "", "nobody", "١", "9" * 30]) | st.text(max_size=5)
hexes = st.sampled_from(["", "00" * 16, "0", "zz", "٣٣"])
texts: st.SearchStrategy[Any] = st.one_of(
    st.sampled_from(
        [packed(chain(FOUNDER, EVE)), packed((INVITER, granted(EVE, ANN, inviter=b"x"))), '"AAAA"', '"=="', "1", "-1"]
    ),
    st.text(max_size=9).map(lambda text: msgspec.json.encode(text).decode()),
)
keys = st.one_of(names, st.tuples(hexes, names).map("/".join), st.tuples(names, hexes).map("/".join))
documents = st.dictionaries(st.tuples(st.sampled_from(sorted(TYPES)), keys), texts, max_size=8)


@given(said=st.tuples(documents, documents, documents))
def test_whatever_documents_say_all_judge_alike_and_nothing_raises(
    said: tuple[dict[tuple[str, str], str], ...],
) -> None:
    people = (FOUNDER.peer_id, ANN.peer_id, EVE.peer_id)
    statements = {peer: statements_in(document) for peer, document in zip(people, said, strict=True)}
    judges = [Member(one, rules()).policy for one in (FOUNDER, ANN)]
    judges[0].read(statements, people)
    judges[1].read(dict(reversed(statements.items())), people[::-1])
    grants = (INVITER, granted(EVE, ANN, 5, invitation=bytes(16), uses=1, inviter=FOUNDER.public_key))
    assert judges[0].banned == judges[1].banned
    assert judges[0].rejection_reason(ANN.public_key, grants) == judges[1].rejection_reason(ANN.public_key, grants)
    for peer in judges[0].banned:
        assert public_key_of(peer), "who is banned has a key"
