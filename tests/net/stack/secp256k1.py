"""The private key of a remote with a secp256k1 identity."""

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from libp2p.crypto.keys import KeyPair, KeyType, PrivateKey

from peer.net.stack.secp256k1 import Secp256k1PublicKey


class Secp256k1PrivateKey(PrivateKey):
    def __init__(self, secret: int) -> None:
        self._secret = secret
        self._key = ec.derive_private_key(secret, ec.SECP256K1())

    def to_bytes(self) -> bytes:
        return self._secret.to_bytes(32)

    def get_type(self) -> KeyType:
        return KeyType.Secp256k1

    def sign(self, data: bytes) -> bytes:
        return self._key.sign(data, ec.ECDSA(SHA256()))

    def get_public_key(self) -> Secp256k1PublicKey:
        return Secp256k1PublicKey(self._key.public_key())


def key_pair() -> KeyPair:
    private = Secp256k1PrivateKey(7)
    return KeyPair(private, private.get_public_key())
