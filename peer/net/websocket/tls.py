"""TLS on any byte stream, and the certificate of a listener.

`trio.SSLStream` needs a turn of the event loop for each record of 16 KiB. Here one turn moves up to 1 MiB. The bytes
pass the layers in smaller pieces, which stay in the processor's cache.
"""

import contextlib
import datetime
import functools
import ipaddress
import ssl
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import structlog
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from libp2p.io.exceptions import ConnectionClosedError

from peer.errors import ConfigError
from peer.net.stack.tcp import TcpConnection

RECORD_BYTES = 16 * 1024
PIECE_BYTES = 128 * 1024
FIRST_BUFFER_BYTES = 16 * 1024  # enough for an idle connection; it grows if models arrive
MAX_BUFFER_BYTES = 1024 * 1024
VALID_DAYS = 3650

log = structlog.get_logger()


class PlainStream:
    """The bytes of a TCP connection. One task reads, and one writes. Methods raise `ConnectionClosedError`."""

    def __init__(self, tcp: TcpConnection) -> None:
        self._tcp = tcp
        self._buffer = bytearray(FIRST_BUFFER_BYTES)

    async def read(self) -> Iterator[bytes | memoryview]:
        """Wait for bytes, and return them in pieces. Use them all before the next call. An empty piece is the end."""
        received = memoryview(self._buffer)
        num_bytes = await self._tcp.read_into(received)
        if num_bytes == len(received) < MAX_BUFFER_BYTES:
            self._buffer = bytearray(4 * num_bytes)
        starts = range(0, max(num_bytes, 1), PIECE_BYTES)
        return (received[start : min(start + PIECE_BYTES, num_bytes)] for start in starts)

    async def write(self, pieces: Iterable[bytes]) -> None:
        await self._tcp.write(b"".join(pieces))


class TlsStream:
    """TLS on another stream, with the methods of `PlainStream`. A client names the `host`, and a server does not."""

    def __init__(self, below: ByteStream, context: ssl.SSLContext, host: str | None = None) -> None:
        self._below = below
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=host is None, server_hostname=host)

    async def handshake(self) -> None:
        while not self._advance_handshake():
            await self._flush()
            for piece in await self._below.read():
                if not piece:
                    raise ConnectionClosedError("closed during the TLS handshake")
                self._incoming.write(piece)
        await self._flush()

    def _advance_handshake(self) -> bool:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise _broken(error) from error
        return True

    async def read(self) -> Iterator[bytes | memoryview]:
        if self._incoming.pending:  # it arrived with the end of the handshake
            return self._decrypt()
        return self._decrypt_all(await self._below.read())

    def _decrypt_all(self, pieces: Iterable[bytes | memoryview]) -> Iterator[bytes]:
        for piece in pieces:
            self._incoming.write(piece)
            yield from self._decrypt()
            if not piece:
                yield b""

    def _decrypt(self) -> Iterator[bytes]:
        """Yield the content of all complete records as one piece, and an empty piece if the remote has closed TLS."""
        records = []
        is_closed = False
        try:
            while self._incoming.pending and not is_closed:
                records.append(self._tls.read(RECORD_BYTES))
                is_closed = not records[-1]
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            raise _broken(error) from error
        if data := b"".join(records):
            yield data
        if is_closed:
            yield b""

    async def write(self, pieces: Iterable[bytes]) -> None:
        try:
            for piece in pieces:
                self._tls.write(piece)
        except ssl.SSLError as error:
            raise _broken(error) from error
        await self._flush()

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self._below.write([self._outgoing.read()])


ByteStream = PlainStream | TlsStream


def _broken(error: ssl.SSLError) -> ConnectionClosedError:
    return ConnectionClosedError(f"TLS: {error.reason}".lower().replace("_", " "))


def _new_context(protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.options |= ssl.OP_NO_RENEGOTIATION  # so that reading never needs a write
    context.set_alpn_protocols(["http/1.1"])
    return context


@functools.cache
def member_context() -> ssl.SSLContext:
    """Return the context for dials to members. It accepts any certificate, because Noise proves the peer's id."""
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@functools.cache
def proxy_context() -> ssl.SSLContext:
    """Return the context for an https:// proxy. It checks the certificate, because the proxy gets a password."""
    context = _new_context(ssl.PROTOCOL_TLS_CLIENT)
    context.load_default_certs()
    return context


class GivenCertificate:
    """The operator's certificate, which is read again after a renewal. Raises `ConfigError` if it is unusable."""

    def __init__(self, certificate: Path, key: Path) -> None:
        self._certificate = certificate
        self._key = key
        self._changed_at = self._modification_times()
        self._context = _server_context(certificate, key)

    def context(self) -> ssl.SSLContext:
        """Return the context with the newest usable files."""
        changed_at = self._modification_times()
        if changed_at != self._changed_at:
            self._changed_at = changed_at
            try:
                self._context = _server_context(self._certificate, self._key)
            except ConfigError as error:
                log.warning("certificate_not_renewed", error=str(error))
        return self._context

    def _modification_times(self) -> tuple[int, ...]:
        with contextlib.suppress(OSError):
            return self._certificate.stat().st_mtime_ns, self._key.stat().st_mtime_ns
        return ()


def _server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    for setting, path in (("net.tls_certificate", certificate), ("net.tls_key", key)):
        try:
            path.open("rb").close()
        except OSError as error:
            raise ConfigError(f"{setting}: cannot read {path}: {error.strerror}") from error
    context = _new_context(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key, password="")  # without a password, OpenSSL would prompt
    except ssl.SSLError as error:
        raise ConfigError(
            f"net.tls_certificate: {certificate} must be a certificate in PEM format, and net.tls_key must be its key "
            "without a passphrase"
        ) from error
    return context


def self_signed_context(hosts: Sequence[str]) -> ssl.SSLContext:
    """Return a listener's context with a new certificate for `hosts`."""
    with tempfile.NamedTemporaryFile() as file:  # `ssl` reads keys only from files
        file.write(self_signed_pem(hosts))
        file.flush()
        return _server_context(Path(file.name), Path(file.name))


def self_signed_pem(hosts: Sequence[str]) -> bytes:
    """Return a new key and its certificate for `hosts`, which are names or IPs."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "Murmuration")])
    yesterday = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)
    builder = x509.CertificateBuilder(
        issuer_name=subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=yesterday,
        not_valid_after=yesterday + datetime.timedelta(days=VALID_DAYS),
    )
    names = x509.SubjectAlternativeName([_subject_name(host) for host in hosts])
    certificate = builder.add_extension(names, critical=False).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return secret + certificate.public_bytes(pem)


def _subject_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
