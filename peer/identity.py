"""A device's identity: its Ed25519 key, the key file, and the libp2p peer id.

The peer id is the base58 text of these bytes, so the public key can be read from it:

    00 24            multihash: identity, 36 bytes
    08 01 12 20      protobuf PublicKey: Type = Ed25519, Data = 32 bytes
    <public key>

Source: libp2p specs, peer-ids/peer-ids.md. We compute the id ourselves, because only `peer/net/` imports libp2p.

The key file is text:

    murmuration-key 1
    public: <hex, 32 bytes>           `murmuration id` reads it without the passphrase
    cipher: none                      or  scrypt-aes256gcm n=32768 r=8 p=3 salt=<hex, 16> nonce=<hex, 12>
    secret: <hex, 32 bytes>           or  48 bytes: the key and the tag of AES-GCM
    check: <hex, SHA-256 of the lines above>

The check line distinguishes a damaged file from a wrong passphrase, but does not prevent deliberate edits. With a
passphrase, AES-GCM also authenticates the public key and the parameters. A file is opened with the parameters in it.
"""

import hashlib
import os
import re
import stat
from functools import lru_cache
from pathlib import Path

import base58
import msgspec
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from peer.core.messages import Manifest, PeerId, PeerRecord
from peer.core.routing.kademlia_records import SwarmPointer
from peer.errors import IdentityError, StoreError
from peer.system.atomic import Disk, atomic_write, plain_reason
from peer.system.platforms import ignores_chmod, is_on_windows_drive

MAX_FILE_BYTES = 4096
# scrypt [Percival 2009]. OWASP's Password Storage Cheat Sheet lists equally strong pairs of n and p. This pair needs
# only 32 MiB, which suits small devices.
SCRYPT_LOG2_N, SCRYPT_P = 15, 3
MAX_SCRYPT_LOG2_N, MAX_SCRYPT_P = 20, 16  # limits the cost of a damaged parameter to 1 GiB and a minute
_R = 8

_LAYOUT = re.compile(
    r"(?P<head>murmuration-key 1\npublic: (?P<public>[0-9a-f]{64})\ncipher: (?P<cipher>[^\n]{1,200})\n)"
    r"secret: (?P<secret>(?:[0-9a-f]{2}){32,48})\ncheck: (?P<check>[0-9a-f]{64})\n"
)
_CIPHER = re.compile(r"scrypt-aes256gcm n=(\d{1,8}) r=8 p=(\d{1,2}) salt=([0-9a-f]{32}) nonce=([0-9a-f]{24})")


class KeyFile(msgspec.Struct, frozen=True):
    """A parsed key file. `secret` is the seed itself when `cipher` is `none`."""

    public: bytes
    cipher: str
    secret: bytes

    @property
    def is_encrypted(self) -> bool:
        return self.cipher != "none"

    def __repr__(self) -> str:
        return f"KeyFile(public={self.public.hex()}, secret=<hidden>)"


def seal(seed: bytes, public: bytes, passphrase: str | None) -> bytes:
    """Return the content of a key file for the 32-byte `seed`, encrypted when a passphrase is given."""
    cipher, secret = "none", seed
    if passphrase is not None:
        salt, nonce = os.urandom(16), os.urandom(12)
        cipher = f"scrypt-aes256gcm n={2**SCRYPT_LOG2_N} r={_R} p={SCRYPT_P} salt={salt.hex()} nonce={nonce.hex()}"
        key = _derive(passphrase, salt, 2**SCRYPT_LOG2_N, SCRYPT_P)
        secret = AESGCM(key).encrypt(nonce, seed, _head(public, cipher))
    body = _head(public, cipher) + f"secret: {secret.hex()}\n".encode()
    return body + f"check: {hashlib.sha256(body).hexdigest()}\n".encode()


def unseal(path: Path, key_file: KeyFile, passphrase: str | None) -> bytes:
    """Return the 32-byte seed. Raises `IdentityError` naming `path` when the passphrase is missing or wrong."""
    if not key_file.is_encrypted:
        return key_file.secret
    if passphrase is None:
        raise IdentityError(f"{path}: the key is under a passphrase; set MURMURATION_PASSPHRASE or run on a terminal")
    parameters = _CIPHER.fullmatch(key_file.cipher)
    if parameters is None:
        raise IdentityError(f"{path}: unknown cipher; the file is from a newer version of Murmuration")
    n, p, salt, nonce = int(parameters[1]), int(parameters[2]), *map(bytes.fromhex, parameters.groups()[2:])
    if n < 2 or n & (n - 1) or n > 2**MAX_SCRYPT_LOG2_N or not 1 <= p <= MAX_SCRYPT_P:
        raise IdentityError(
            f"{path}: the key file is damaged; restore it from a backup (scrypt n = {n}, p = {p} is not allowed)"
        )
    try:
        key = _derive(passphrase, salt, n, p)
        return AESGCM(key).decrypt(nonce, key_file.secret, _head(key_file.public, key_file.cipher))
    except InvalidTag:
        raise IdentityError(f"{path}: wrong passphrase") from None


def read_key_file(path: Path) -> KeyFile:
    """Read and parse a key file. Raises `IdentityError` when it is missing, readable by others, or damaged.

    On a disk that cannot hide files, a passphrase protects the key instead.
    """
    try:
        with path.open("rb") as file:
            mode = stat.S_IMODE(os.fstat(file.fileno()).st_mode)
            content = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        raise IdentityError(
            f"{path}: no such key file; `murmuration restore FILE DIR` brings a device back from its backup. "
            "Without a backup, join again in a new folder"
        ) from None
    except OSError as error:
        raise IdentityError(f"{path}: cannot be read: {plain_reason(error)}") from error
    if mode & 0o077 and is_on_windows_drive(path):
        raise IdentityError(
            f"{path}: others may read this key, and WSL cannot change that on a drive of Windows; "
            "move the device's folder into your Linux home, then run chmod 600 on the key"
        )
    if mode & 0o077 and not ignores_chmod(path.resolve().parent):
        raise IdentityError(f"{path}: others may read this key (mode {mode:04o}); run: chmod 600 {path}")
    key_file = parse_key_file(path, content)
    if mode & 0o077 and not key_file.is_encrypted:
        raise IdentityError(
            f"{path}: others may read this key, and its disk ignores chmod; move the key to another disk, give it "
            "mode 600 there, and name it as identity.key in peer.toml"
        )
    return key_file


def parse_key_file(path: Path, content: bytes) -> KeyFile:
    """Parse the content of the key file `path`. Raises `IdentityError` if it is damaged or not a key file."""
    if not content.startswith(b"murmuration-key "):
        raise IdentityError(f"{path}: not a Murmuration key file")
    if not content.startswith(b"murmuration-key 1\n"):
        raise IdentityError(f"{path}: made by another version of Murmuration; this one reads version 1")
    layout = _LAYOUT.fullmatch(content.decode("ascii", errors="replace"))
    body = content[: content.rfind(b"check: ")]
    if layout is None or hashlib.sha256(body).hexdigest() != layout["check"]:
        raise IdentityError(f"{path}: the key file is damaged; restore it from a backup")
    return KeyFile(bytes.fromhex(layout["public"]), layout["cipher"], bytes.fromhex(layout["secret"]))


def create_key_file(path: Path, content: bytes) -> None:
    """Write a new key file atomically, with mode 0600. Raises `IdentityError`, also if the file exists."""
    try:
        write_new(path, content, mode=0o600)
    except FileExistsError:
        raise IdentityError(f"{path}: exists already; a key is never overwritten") from None
    except StoreError as error:
        raise IdentityError(f"identity.key: {error}") from error


def write_new(path: Path, content: bytes, *, mode: int) -> None:
    """Write a new file atomically and durably, and create its folder if necessary.

    Raises `FileExistsError` if the file exists, and `StoreError` if the write fails.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise StoreError(f"cannot make {path.parent}: {plain_reason(error)}") from error
    if path.is_symlink() or path.exists():
        raise FileExistsError(path)
    try:
        atomic_write(path, content, disk=_LinkDisk(mode))
    except StoreError as error:
        if isinstance(error.__cause__, FileExistsError):  # another process created it after our check
            raise FileExistsError(path) from None
        raise


class _LinkDisk(Disk):
    """Names the finished file with a hard link. Unlike a rename, a link fails if the name is taken."""

    def __init__(self, mode: int) -> None:
        self._mode = mode

    def replace(self, source: Path, target: Path) -> None:
        source.chmod(self._mode)
        os.link(source, target)
        source.unlink()


def _head(public: bytes, cipher: str) -> bytes:
    return f"murmuration-key 1\npublic: {public.hex()}\ncipher: {cipher}\n".encode()


def _derive(passphrase: str, salt: bytes, n: int, p: int) -> bytes:
    return Scrypt(salt=salt, length=32, n=n, r=_R, p=p).derive(passphrase.encode())


_PEER_ID_PREFIX = bytes.fromhex("0024 0801 1220")
_PEER_ID_BYTES = len(_PEER_ID_PREFIX) + 32


class Identity:
    """An Ed25519 key pair. Its `repr` hides the private key, and it cannot be pickled."""

    def __init__(self, seed: bytes) -> None:
        if len(seed) != 32:
            raise ValueError(f"an Ed25519 seed has 32 bytes, not {len(seed)}")
        self._private_key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public_key: bytes = self._private_key.public_key().public_bytes_raw()
        self.peer_id: PeerId = peer_id_of(self.public_key)

    @classmethod
    def generate(cls) -> Identity:
        """Return a new random key without saving it."""
        return cls(Ed25519PrivateKey.generate().private_bytes_raw())

    @classmethod
    def create(cls, path: Path, passphrase: str | None = None) -> Identity:
        """Make a new key and write it to `path` (mode 0600). Raises `IdentityError`; never overwrites a file."""
        identity = cls.generate()
        create_key_file(path, seal(identity.seed, identity.public_key, passphrase))
        return identity

    @classmethod
    def load(cls, path: Path, passphrase: str | None = None) -> Identity:
        """Read the key at `path`. Raises `IdentityError` if the file or the passphrase is unusable."""
        stored = read_key_file(path)
        seed = unseal(path, stored, passphrase)
        if len(seed) != 32 or (identity := cls(seed)).public_key != stored.public:
            raise IdentityError(f"{path}: the key file is damaged; restore it from a backup")
        return identity

    @property
    def seed(self) -> bytes:
        """The private key as 32 raw bytes, for the transport's handshake. Secret."""
        return self._private_key.private_bytes_raw()

    def secret_for(self, purpose: str) -> bytes:
        """Derive a secret of 32 bytes. It reveals nothing about the key."""
        return hashlib.blake2b(purpose.encode(), key=self.seed, digest_size=32, person=b"murmuration/key").digest()

    def sign(self, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature of `message`."""
        return self._private_key.sign(message)

    def __repr__(self) -> str:
        return f"Identity({self.peer_id})"


def is_encrypted(path: Path) -> bool:
    """Return whether the key at `path` needs a passphrase. Raises `IdentityError`."""
    return read_key_file(path).is_encrypted


def public_key_in(path: Path) -> bytes:
    """Return the public key (32 bytes) of the key file at `path`, without its passphrase. Raises `IdentityError`."""
    return read_key_file(path).public


@lru_cache(maxsize=4096)  # base58 is slow, and each forwarded record needs its id several times
def peer_id_of(public_key: bytes) -> PeerId:
    """Return the libp2p peer id of an Ed25519 public key (32 bytes)."""
    if len(public_key) != 32:
        raise ValueError(f"an Ed25519 public key has 32 bytes, not {len(public_key)}")
    return PeerId(base58.b58encode(_PEER_ID_PREFIX + public_key).decode("ascii"))


def is_peer_id(text: str) -> bool:
    """Return whether `text` is the full peer id of a device."""
    try:
        public_key_of(PeerId(text))
    except ValueError:
        return False
    return True


@lru_cache(maxsize=4096)
def public_key_of(peer_id: PeerId) -> bytes:
    """Return the Ed25519 public key (32 bytes) within a peer id.

    Raises `ValueError` if it contains none. The ids of other key types are hashes, because their keys are longer.
    """
    if len(peer_id) > 64:  # base58 takes time quadratic in the length
        raise ValueError("too long for a peer id")
    try:
        raw: bytes = base58.b58decode(peer_id)
    except ValueError:  # not of base58's alphabet
        raw = b""
    if len(raw) != _PEER_ID_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        raise ValueError("not the peer id of an Ed25519 key")
    return raw[len(_PEER_ID_PREFIX) :]


def verify(public_key: bytes, message: bytes, signature: bytes) -> bool:
    """Return whether `signature` over `message` belongs to `public_key`. Malformed bytes give False, not an error."""
    try:
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, message)
    except InvalidSignature, ValueError:
        return False
    return True


def signed[SignedMessage: (Manifest, PeerRecord, SwarmPointer)](
    identity: Identity, message: SignedMessage
) -> SignedMessage:
    """Return `message` with the signature of `identity`, which must be its author."""
    if message.author != identity.public_key:
        raise ValueError("only the author can sign a message")
    return msgspec.structs.replace(message, signature=identity.sign(message.signed_part()))


def is_authentic(message: Manifest | PeerRecord) -> bool:
    """Return whether `message` was signed by the author that it names."""
    return verify(message.author, message.signed_part(), message.signature)
