"""The cryptography of one member in a secret merge: implements `peer.core.merge.secret_member.Masking`.

    seed (32 bytes, on the disk) ─┬▶ X25519 key `boxes`  ─▶ others seal their shares with it
      for each attempt            ├▶ half  ─▶ X25519 key `masks` ─▶ a common mask with each other member
                                  └▶ own   ─▶ the self mask

`half` and `own` have 16 bytes and are secret-shared. Boxes are sealed with ChaCha20-Poly1305. Masks are ChaCha20 keys,
which `peer.train.trainer.merges.masking` expands to numbers. All keys are derived by HKDF-SHA-256, with the swarm and
the merge as salt. A common mask also depends on the group and both peer ids, so a copied public key gives other masks.

Secret sharing works in GF(2^128), the polynomials modulo 1 + x + x² + x⁷ + x¹²⁸:

    share(x) = secret + c_1 x + ... + c_{k−1} x^{k−1}      x = 1, 2, ...; the c are random
    secret   = Σ_i w_i share(x_i),   w_i = Π_{j≠i} x_j / (x_i + x_j)

The shares equal those of pycryptodome. It computes the weights w for each secret, which takes sixty times as long for
ten secrets among 256 members. This file computes them once for each set of holders. No branch depends on a secret.

Source: [Shamir 1979, How to Share a Secret].
"""

import hashlib
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import lru_cache, reduce
from operator import xor

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from peer.core.merge.secret_member import SHARE_BYTES, Group, Keys, Masks, MergeAttempt, Share, SignedKeys, digest_of
from peer.core.messages import PeerId
from peer.identity import Identity, public_key_of, verify

SECRET_BYTES = 16
NUM_BITS = 8 * SECRET_BYTES
_MASK = (1 << NUM_BITS) - 1
NONCE_BYTES = 12
PREFIX = b"murmuration/secret-merge/2/"


def split(least: int, num: int, secret: bytes) -> list[bytes]:
    """Return the shares for x = 1 ... `num`. Any `least` of them give the secret, and fewer reveal nothing."""
    constant = int.from_bytes(secret)
    coefficients = [int.from_bytes(os.urandom(SECRET_BYTES)) for _ in range(least - 1)]
    shares = []
    for x in range(1, num + 1):
        places, share = _places(x), 0
        for coefficient in coefficients:
            share = _shifted(share ^ coefficient, places)
        shares.append((share ^ constant).to_bytes(SECRET_BYTES))
    return shares


def combine(xs: Sequence[int], shares: Sequence[bytes]) -> bytes:
    """Return the secret from enough shares; `xs` are their x values."""
    values = [int.from_bytes(share) for share in shares]
    total = 0
    for bit, holders in enumerate(_holders_by_bit(tuple(xs))):
        total ^= reduce(xor, [values[holder] for holder in holders], 0) << bit
    return _reduced(total).to_bytes(SECRET_BYTES)


@lru_cache(maxsize=8)
def _holders_by_bit(xs: tuple[int, ...]) -> list[list[int]]:
    """For each bit, return the indices into `xs` whose weights have this bit set."""
    product = reduce(_times, xs, 1)
    divisors = []
    for x in xs:
        divisor = x
        for other in xs:
            if other != x:
                divisor = _shifted(divisor, _places(x ^ other))
        divisors.append(divisor)
    weights = [_times(product, inverse) for inverse in _inverses(divisors)]
    return [[holder for holder, weight in enumerate(weights) if weight >> bit & 1] for bit in range(NUM_BITS)]


def _inverses(values: Sequence[int]) -> list[int]:
    """Return the inverse of each value, with a single inversion: a^(2^128 − 2) is 1/a."""
    products = [1]
    for value in values:
        products.append(_times(products[-1], value))
    rest = power = products[-1]
    for _ in range(NUM_BITS - 2):
        power = _times(_times(power, power), rest)
    rest = _times(power, power)
    inverses = []
    for value, before in zip(reversed(values), reversed(products[:-1]), strict=True):
        inverses.append(_times(rest, before))
        rest = _times(rest, value)
    return inverses[::-1]


def _times(one: int, other: int) -> int:
    """Multiply two public values. The running time depends on `other`."""
    return _shifted(one, _places(other))


@lru_cache(maxsize=1024)
def _places(value: int) -> tuple[int, ...]:
    """Return which bits are set."""
    return tuple(bit for bit in range(value.bit_length()) if value >> bit & 1)


def _shifted(value: int, places: Sequence[int]) -> int:
    """Multiply by the sum of x^place."""
    product = 0
    for place in places:
        product ^= value << place
    return _reduced(product)


def _reduced(value: int) -> int:
    """Reduce a product of two elements: x¹²⁸ is 1 + x + x² + x⁷."""
    for _ in range(2):
        high = value >> NUM_BITS
        value = value & _MASK ^ high ^ high << 1 ^ high << 2 ^ high << 7
    return value


def is_signature_of(who: PeerId, message: bytes, signature: bytes) -> bool:
    """Return whether a member signed a message. Its peer id contains its public key."""
    try:
        return verify(public_key_of(who), message, signature)
    except ValueError:
        return False


class MaskKeys:
    """The keys of `own_id`, derived from `seed`. `merge` identifies the swarm and the merge.

    `sign` signs as this member. `is_signature(who, message, signature)` verifies a signature of any member.
    """

    def __init__(
        self,
        own_id: PeerId,
        seed: bytes,
        merge: bytes,
        *,
        sign: Callable[[bytes], bytes],
        is_signature: Callable[[PeerId, bytes, bytes], bool] = is_signature_of,
    ) -> None:
        self.seed = seed
        self._own_id = own_id
        self._merge = merge
        self._sign, self._is_signature = sign, is_signature

    @classmethod
    def of(cls, identity: Identity, seed: bytes, merge: bytes) -> MaskKeys:
        return cls(identity.peer_id, seed, merge, sign=identity.sign)

    # Signatures -----------------------------------------------------------------------------------------------------

    def sign(self, kind: str, content: bytes) -> bytes:
        return self._sign(self._signed_part(kind, content))

    def is_signed(self, who: PeerId, kind: str, content: bytes, signature: bytes) -> bool:
        return self._is_signature(who, self._signed_part(kind, content), signature)

    def _signed_part(self, kind: str, content: bytes) -> bytes:
        return PREFIX + kind.encode() + b"\0" + self._merge + content

    # Keys -----------------------------------------------------------------------------------------------------------

    def keys(self, attempt: MergeAttempt) -> Keys:
        half, own = self._secrets(attempt)
        boxes, masks = self._box_key(attempt).public_key(), self._mask_key(half).public_key()
        return Keys(boxes.public_bytes_raw(), masks.public_bytes_raw(), self._commitment(self._own_id, own))

    def is_usable(self, keys: Keys) -> bool:
        """Reject the few bad keys that make every key exchange give zero."""
        probe = X25519PrivateKey.from_private_bytes(hashlib.sha256(PREFIX).digest())
        try:
            for public in (keys.boxes, keys.masks):
                probe.exchange(X25519PublicKey.from_public_bytes(public))
        except ValueError:
            return False
        return True

    def _secrets(self, attempt: MergeAttempt) -> tuple[Share, Share]:
        half, own = (self._derived(self.seed, use + _encoded(attempt)) for use in (b"half", b"own"))
        return half[:SHARE_BYTES], own[:SHARE_BYTES]

    def _box_key(self, attempt: MergeAttempt) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(self._derived(self.seed, b"boxes" + _encoded(attempt)))

    def _mask_key(self, half: Share) -> X25519PrivateKey:
        return X25519PrivateKey.from_private_bytes(self._derived(half, b"masks"))

    def _commitment(self, who: PeerId, own: Share) -> bytes:
        return hashlib.sha256(PREFIX + b"commitment\0" + self._merge + who.encode() + b"\0" + own).digest()

    def _derived(self, secret: bytes, use: bytes) -> bytes:
        return HKDF(SHA256(), 32, salt=self._merge, info=PREFIX + use).derive(secret)

    # Shares ---------------------------------------------------------------------------------------------------------

    def boxes(self, group: Group, least: int) -> tuple[bytes, ...]:
        halves, owns = (split(least, len(group.joins), secret) for secret in self._secrets(group.attempt))
        boxes = []
        for reader, half, own in zip(group.joins, halves, owns, strict=True):
            nonce = os.urandom(NONCE_BYTES)
            box = self._box_of(group, reader.keys.boxes, self._own_id, reader.who)
            boxes.append(nonce + box.encrypt(nonce, half + own, None))
        return tuple(boxes)

    def shares(self, group: Group, boxes: Sequence[bytes]) -> tuple[tuple[Share, Share], ...] | None:
        shares = []
        for author, box in zip(group.joins, boxes, strict=True):
            cipher = self._box_of(group, author.keys.boxes, author.who, self._own_id)
            try:
                both = cipher.decrypt(box[:NONCE_BYTES], box[NONCE_BYTES:], None)
            except InvalidTag, ValueError:
                return None
            if len(both) != 2 * SHARE_BYTES:
                return None
            shares.append((both[:SHARE_BYTES], both[SHARE_BYTES:]))
        return tuple(shares)

    def _box_of(self, group: Group, theirs: bytes, author: PeerId, reader: PeerId) -> ChaCha20Poly1305:
        common = self._box_key(group.attempt).exchange(X25519PublicKey.from_public_bytes(theirs))
        ids = author.encode() + b"\0" + reader.encode()
        return ChaCha20Poly1305(self._derived(common, b"box\0" + digest_of(group) + ids))

    def secret(self, shares: Mapping[int, Share]) -> Share:
        return combine([place + 1 for place in shares], list(shares.values()))

    def is_secret(self, join: SignedKeys, secret: Share, *, is_seed: bool) -> bool:
        if is_seed:
            return self._commitment(join.who, secret) == join.keys.commitment
        return self._mask_key(secret).public_key().public_bytes_raw() == join.keys.masks

    # Masks ----------------------------------------------------------------------------------------------------------

    def masks(self, group: Group) -> Masks:
        half, own = self._secrets(group.attempt)
        key = self._mask_key(half)
        common = {
            join.who: self._common(group, key, self._own_id, join) for join in group.joins if join.who != self._own_id
        }
        return Masks(
            added=(self._self_mask(own), *(mask for who, mask in common.items() if self._own_id < who)),
            subtracted=tuple(mask for who, mask in common.items() if who < self._own_id),
        )

    def left(self, group: Group, summed: Collection[PeerId], secrets: Sequence[Share]) -> Masks | None:
        added: list[bytes] = []
        subtracted: list[bytes] = []
        for join, secret in zip(group.joins, secrets, strict=True):
            if not self.is_secret(join, secret, is_seed=join.who in summed):
                return None
            if join.who in summed:
                subtracted.append(self._self_mask(secret))
                continue
            key = self._mask_key(secret)
            for other in (other for other in group.joins if other.who in summed):
                side = subtracted if other.who < join.who else added
                side.append(self._common(group, key, join.who, other))
        return Masks(tuple(added), tuple(subtracted))

    def _self_mask(self, own: Share) -> bytes:
        return self._derived(own, b"self mask")

    def _common(self, group: Group, key: X25519PrivateKey, who: PeerId, other: SignedKeys) -> bytes:
        ids = "\0".join(sorted((who, other.who))).encode()
        agreed = key.exchange(X25519PublicKey.from_public_bytes(other.keys.masks))
        return self._derived(agreed, b"common mask\0" + digest_of(group) + ids)


def _encoded(attempt: MergeAttempt) -> bytes:
    return b"\0" + msgspec.msgpack.encode(attempt)
