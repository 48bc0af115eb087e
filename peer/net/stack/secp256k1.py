"""Public secp256k1 keys, which some nodes of the public network have (libp2p specs, peer-ids.md).

Replaces the class in `libp2p/crypto/secp256k1.py`, which needs the package coincurve.
"""

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from libp2p.crypto.keys import KeyType, PublicKey


class Secp256k1PublicKey(PublicKey):
    """Checks ECDSA signatures of SHA-256 hashes."""

    def __init__(self, key: ec.EllipticCurvePublicKey) -> None:
        self._key = key

    @classmethod
    def from_bytes(cls, data: bytes) -> Secp256k1PublicKey:
        """Raises `ValueError` if `data` is no point of the curve."""
        return cls(ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256K1(), data))

    def to_bytes(self) -> bytes:
        return self._key.public_bytes(Encoding.X962, PublicFormat.CompressedPoint)

    def get_type(self) -> KeyType:
        return KeyType.Secp256k1

    def verify(self, data: bytes, signature: bytes) -> bool:
        try:
            self._key.verify(signature, data, ec.ECDSA(SHA256()))
        except InvalidSignature:
            return False
        return True
