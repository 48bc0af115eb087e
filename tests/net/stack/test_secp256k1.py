"""Public secp256k1 keys without coincurve. The values are those of py-libp2p 0.8.1 with coincurve 21."""

import pytest
from libp2p.crypto.serialization import deserialize_public_key
from libp2p.peer.id import ID

KEY = bytes.fromhex("08021221025cbdf0646e5db4eaa398f365f2ea7a0e3d419b7e0330e39ce92bddedcac4f9bc")
SIGNATURE_OF_A = bytes.fromhex(
    "3044022023dd2f2ede2d9586e7c722437e7608dfe109c445074f0d3ac6fbf3c68b851b79"
    "02204db1fb5fc0ea86e235b8934260becc3f4fad9f97be4d4c4efab993597a5e32b4"
)


def test_a_key_has_its_peer_id_and_checks_signatures() -> None:
    key = deserialize_public_key(KEY)
    assert str(ID.from_pubkey(key)) == "16Uiu2HAm1fhUHVvN1bgmoMk8tKcwvvookmM6CB5syhMWWJZAb7dV"
    assert key.verify(b"a", SIGNATURE_OF_A)
    assert not key.verify(b"b", SIGNATURE_OF_A)
    assert not key.verify(b"a", b"no signature")


def test_bytes_that_are_no_point_are_rejected() -> None:
    with pytest.raises(ValueError, match="Invalid"):
        deserialize_public_key(KEY[:5] + b"\xff" * 32)
