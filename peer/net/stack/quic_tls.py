"""The layers below a QUIC connection: addresses, TLS identities and the UDP socket.

Both ends present one self-signed certificate for a temporary key (libp2p specs, tls/tls.md). Its extension
1.3.6.1.4.1.53594.1.1 contains the identity key and its signature over the certificate's key. ALPN is `libp2p`.
aioquic's CertificateVerify proves that the remote has the certificate's key.

`libp2p/security/tls/certificate.py` creates and checks the certificate. This file adds the checks that it omits: no
chain, a size limit, only Ed25519 identities, and no unknown critical extension.

Certificate dates prove nothing here, because the identity key's signature has no date. They only lock out devices with
a wrong clock. The specification requires the check, and go-libp2p, rust-libp2p (which js-libp2p uses for QUIC) and
py-libp2p perform it. So our certificate is valid at any date. We ignore the dates of other certificates, because those
of py-libp2p start only an hour before its clock.
"""

import errno
import socket
import ssl
import struct
import sys
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, cast

import trio
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.packet import QuicProtocolVersion
from aioquic.tls import CipherSuite
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import NameOID
from libp2p.crypto.keys import PrivateKey
from libp2p.peer.id import ID
from libp2p.security.tls.certificate import (
    ALPN_PROTOCOL,
    LIBP2P_EXTENSION_OID,
    generate_certificate,
    verify_certificate_chain,
)
from libp2p.transport.exceptions import OpenConnectionError, SecurityUpgradeFailure
from multiaddr import Multiaddr

from peer.core.routing.addresses import plain_ip
from peer.net.stack.upgrader import ED25519_ID

HOSTS = ("ip4", "ip6", "dns", "dns4", "dns6")


def is_quic(address: Multiaddr) -> bool:
    """Return whether `address` starts with `/ip4|ip6|dns*/<host>/udp/<port>/quic-v1`."""
    names = [protocol.name for protocol in address.protocols()][:3]
    return len(names) == 3 and names[0] in HOSTS and names[1:] == ["udp", "quic-v1"]


def quic_host_port(address: Multiaddr) -> tuple[str, int]:
    """Return host (IP or name) and port of a QUIC address, with or without `/p2p/<id>`.

    Raises `OpenConnectionError` for any other form.
    """
    parts = [(protocol.name, value) for protocol, value in address.items()]
    if not is_quic(address) or [name for name, _ in parts[3:]] not in ([], ["p2p"]):
        raise OpenConnectionError(f"{address}: not a QUIC address")
    return str(parts[0][1]), int(str(parts[1][1]))


def quic_multiaddr(host: str, port: int) -> Multiaddr:
    """Return the address of a QUIC endpoint."""
    ip = plain_ip(host)
    return Multiaddr(f"/ip{ip.version}/{ip}/udp/{port}/quic-v1")


VALID_FROM = datetime(1970, 1, 1, tzinfo=UTC)  # the date on a device whose clock was never set
VALID_UNTIL = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # "no end" [RFC 5280, 4.1.2.5]
MAX_CERTIFICATE_BYTES = 4096  # ours has about 450
KNOWN_CRITICAL = (LIBP2P_EXTENSION_OID, x509.BasicConstraints.oid, x509.KeyUsage.oid)
CIPHERS = [CipherSuite.AES_128_GCM_SHA256, CipherSuite.CHACHA20_POLY1305_SHA256, CipherSuite.AES_256_GCM_SHA384]


class QuicIdentity:
    """Our certificate, which is created once, and the settings of connections that present it."""

    def __init__(self, key: PrivateKey) -> None:
        certificate, certificate_key = generate_certificate(key, _template())
        self._certificate = x509.load_pem_x509_certificate(certificate.encode())
        self._certificate_key = load_pem_private_key(certificate_key.encode(), None)

    def configuration(
        self, *, is_client: bool, idle_s: float, datagram_bytes: int, stream_window: int, connection_window: int
    ) -> QuicConfiguration:
        return QuicConfiguration(
            is_client=is_client,
            alpn_protocols=[ALPN_PROTOCOL],
            certificate=self._certificate,
            private_key=self._certificate_key,
            verify_mode=ssl.CERT_OPTIONAL,  # so a server requests the client's certificate
            certificate_verifier=lambda *_: None,  # no authority vouches for a peer: `proved_peer` decides
            supported_versions=[QuicProtocolVersion.VERSION_1],
            cipher_suites=CIPHERS,
            congestion_control_algorithm="cubic",  # measured: a third faster than Reno with 1 % loss at 40 ms
            idle_timeout=idle_s,
            max_datagram_size=datagram_bytes,
            max_stream_data=stream_window,
            max_data=connection_window,
        )


def _template() -> x509.CertificateBuilder:
    """Return the certificate's fields other than its keys."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "libp2p")])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).serial_number(x509.random_serial_number())
    return builder.not_valid_before(VALID_FROM).not_valid_after(VALID_UNTIL)


class _Undated:
    """A certificate without its dates, which the library would compare with our clock."""

    not_valid_before_utc = datetime.min.replace(tzinfo=UTC)
    not_valid_after_utc = datetime.max.replace(tzinfo=UTC)

    def __init__(self, certificate: x509.Certificate) -> None:
        self._certificate = certificate

    def __getattr__(self, name: str) -> Any:
        return getattr(self._certificate, name)


def proved_peer(certificates: Sequence[x509.Certificate]) -> ID:
    """Return the peer id that the remote's certificate proves. Raises `SecurityUpgradeFailure`."""
    try:
        if len(certificates) != 1:
            raise ValueError(f"{len(certificates)} certificates instead of one")
        (certificate,) = certificates
        if len(certificate.public_bytes(Encoding.DER)) > MAX_CERTIFICATE_BYTES:
            raise ValueError("the certificate is too large")
        if any(extension.critical and extension.oid not in KNOWN_CRITICAL for extension in certificate.extensions):
            raise ValueError("the certificate has a critical extension that is not known")
        peer_id = ID.from_pubkey(verify_certificate_chain([cast("x509.Certificate", _Undated(certificate))]))
    except Exception as error:  # boundary: x509, protobuf and each signature scheme have their own errors for bad bytes
        raise SecurityUpgradeFailure(f"{type(error).__name__}: {error}") from error
    if not peer_id.to_bytes().startswith(ED25519_ID):
        raise SecurityUpgradeFailure("the remote's key is not Ed25519: it cannot be a member of a swarm")
    return peer_id


Address = tuple[str | int, ...]  # as in the socket module: host, port, and for IPv6 flow and scope
BUFFER_BYTES = 2 * 1024 * 1024  # requested; the kernel may grant less
MAX_DATAGRAM = 65535
MAX_SEGMENTS = 64  # of the kernel
MAX_SEGMENTED_BYTES = 63 * 1024
UDP_SEGMENT, UDP_GRO = 103, 104
IP_RECVERR, IPV6_RECVERR = 11, 25
IP_MTU_DISCOVER, IPV6_MTU_DISCOVER, PMTUDISC_DONT = 10, 23, 0
IP_PKTINFO, IPV6_RECVPKTINFO, IPV6_PKTINFO = 8, 49, 50
PKTINFO, PKTINFO6 = struct.Struct("=i4s4s"), struct.Struct("=16si")
MAX_SOURCES = 1024  # remotes for which we remember our source address
MAX_FAILURES = 64  # taken at once
SOCK_EXTENDED_ERR = struct.Struct("IBBBBII")  # linux/errqueue.h


class UdpSocket:
    """A bound UDP socket that moves many datagrams per system call. Only the `wait_` methods block.

    - Linux can split one large send into equal datagrams (UDP_SEGMENT, "GSO"), and merge received ones (UDP_GRO). Both
      are used if the kernel has them [Linux, udp(7)].
    - Path MTU discovery is off, so an oversized datagram is fragmented instead of lost.
    - On a host with several addresses, an answer uses the address at which the remote's datagram arrived (IP_PKTINFO),
      because a client accepts no other (RFC 9000 §9).
    - ICMP errors never raise out of `receive` or `send`. `failures` returns them by destination (IP_RECVERR).
    """

    def __init__(self, host: str, port: int) -> None:
        self.family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self._socket = socket.socket(self.family, socket.SOCK_DGRAM)
        try:
            self._socket.setblocking(False)
            self._set_options()
            self._socket.bind((host, port))
        except BaseException:
            self._socket.close()
            raise
        self._sources: OrderedDict[Address, tuple[int, int, bytes]] = OrderedDict()  # ancillary data to send with
        self._buffer = bytearray(MAX_DATAGRAM)
        self._view = memoryview(self._buffer)

    def _set_options(self) -> None:
        is_ip6 = self.family == socket.AF_INET6
        if is_ip6:
            self._socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            self._socket.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        self._has_segments = False
        is_linux = sys.platform == "linux"
        if not is_linux:
            return
        level = socket.IPPROTO_IPV6 if is_ip6 else socket.IPPROTO_IP
        with suppress(OSError):
            self._socket.setsockopt(level, IPV6_MTU_DISCOVER if is_ip6 else IP_MTU_DISCOVER, PMTUDISC_DONT)
        with suppress(OSError):
            self._socket.setsockopt(level, IPV6_RECVERR if is_ip6 else IP_RECVERR, 1)
        with suppress(OSError):
            self._socket.setsockopt(level, IPV6_RECVPKTINFO if is_ip6 else IP_PKTINFO, 1)
        with suppress(OSError):
            self._socket.setsockopt(socket.IPPROTO_UDP, UDP_GRO, 1)
            self._has_segments = True

    @property
    def name(self) -> tuple[str, int]:
        """IP address and port that the socket is bound to."""
        host, port, *_ = self._socket.getsockname()
        return str(host), int(port)

    @property
    def is_closed(self) -> bool:
        return self._socket.fileno() < 0

    async def wait_readable(self) -> None:
        """Wait until there is something to `receive`, or a failure. Raises `trio.ClosedResourceError`."""
        await trio.lowlevel.wait_readable(self._socket)

    async def wait_writable(self) -> None:
        """Wait until the socket has room. Raises `trio.ClosedResourceError`."""
        await trio.lowlevel.wait_writable(self._socket)

    def close(self) -> None:
        """Close the socket. Waiting tasks get `trio.ClosedResourceError`."""
        if not self.is_closed:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()

    # Receiving

    def receive(self) -> tuple[list[bytes], Address] | None:
        """Return the next datagrams of one sender, None when there are none now."""
        try:
            size, ancillary, _, address = self._socket.recvmsg_into([self._buffer], 128)
        except OSError:  # no data, or the error of an earlier send, which `failures` reports
            return None
        segment = size
        for level, kind, data in ancillary:
            if level == socket.IPPROTO_UDP and kind == UDP_GRO:
                segment = int.from_bytes(data[:4], sys.byteorder)
            elif (level, kind) in ((socket.IPPROTO_IP, IP_PKTINFO), (socket.IPPROTO_IPV6, IPV6_PKTINFO)):
                self._remember(address, level, kind, data)
        return [bytes(self._view[i : min(i + segment, size)]) for i in range(0, size, segment or 1)], address

    def _remember(self, address: Address, level: int, kind: int, data: bytes) -> None:
        if level == socket.IPPROTO_IP:
            _, local, _ = PKTINFO.unpack(data)
            data = PKTINFO.pack(0, local, bytes(4))
        else:
            local, _ = PKTINFO6.unpack(data)
            data = PKTINFO6.pack(local, 0)
        self._sources[address] = (level, kind, data)
        self._sources.move_to_end(address)
        if len(self._sources) > MAX_SOURCES:
            self._sources.popitem(last=False)

    def failures(self) -> list[tuple[Address, int]]:
        """Return the destinations that datagrams did not reach, and the error number of each."""
        found: list[tuple[Address, int]] = []
        if not hasattr(socket, "MSG_ERRQUEUE"):  # only Linux has it
            return found
        while len(found) < MAX_FAILURES:
            try:
                _, ancillary, _, address = self._socket.recvmsg(0, 512, socket.MSG_ERRQUEUE)
            except OSError:
                break
            for level, kind, data in ancillary:
                if (level, kind) in ((socket.IPPROTO_IP, IP_RECVERR), (socket.IPPROTO_IPV6, IPV6_RECVERR)):
                    found.append((address, SOCK_EXTENDED_ERR.unpack_from(data)[0]))
        return found

    # Sending

    def send(self, datagrams: Sequence[tuple[bytes, Address]]) -> tuple[int, int]:
        """Send datagrams until the socket is full. Returns their number, and the last errno or 0.

        A datagram that the system rejects counts as sent, so QUIC treats it as lost.
        """
        done = failure = 0
        while done < len(datagrams):
            count = self._segments(datagrams, done) if self._has_segments else 1
            try:
                self._send_run(datagrams, done, count)
            except BlockingIOError:
                return done, failure
            except OSError as error:
                if self._sources.pop(datagrams[done][1], None) is not None:
                    continue  # our address may have changed meanwhile
                if count > 1 and error.errno in (errno.EINVAL, errno.EIO, errno.EMSGSIZE, errno.EOPNOTSUPP):
                    self._has_segments = False  # the interface or its MTU does not allow it
                    continue
                failure = error.errno or errno.EIO
            done += count
        return done, failure

    def _segments(self, datagrams: Sequence[tuple[bytes, Address]], first: int) -> int:
        """Return how many datagrams from `first` on fit one send: all of equal length, except a shorter last one."""
        data, address = datagrams[first]
        size = total = len(data)
        count = 1
        for data, destination in datagrams[first + 1 : first + MAX_SEGMENTS]:
            total += len(data)
            if destination != address or len(data) > size or total > MAX_SEGMENTED_BYTES:
                break
            count += 1
            if len(data) < size:
                break
        return count

    def _send_run(self, datagrams: Sequence[tuple[bytes, Address]], first: int, count: int) -> None:
        data, address = datagrams[first]
        source = self._sources.get(address)
        ancillary = [] if source is None else [source]
        run = [data]
        if count > 1:
            run = [data for data, _ in datagrams[first : first + count]]
            ancillary.append((socket.IPPROTO_UDP, UDP_SEGMENT, struct.pack("=H", len(data))))
        self._socket.sendmsg(run, ancillary, 0, address)
