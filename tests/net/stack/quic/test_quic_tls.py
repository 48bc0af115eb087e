"""Who may prove what: certificates of the libp2p TLS specification, good and bad ones."""

import datetime

import libp2p.security.tls.certificate
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from libp2p.peer.id import ID
from libp2p.security.tls.certificate import (
    LIBP2P_CERT_PREFIX,
    add_libp2p_extension,
    create_cert_template,
    encode_signed_key,
    generate_certificate,
    verify_certificate_chain,
)
from libp2p.transport.exceptions import SecurityUpgradeFailure

from peer.net.stack.quic_tls import QuicIdentity, proved_peer
from tests.net.stack import secp256k1

from .wire import key, peer_id


def certificate(
    signer=None, template=None, change=lambda builder: builder, sign_with=None, signed=LIBP2P_CERT_PREFIX
) -> x509.Certificate:
    """A certificate by the specification, but for what the arguments spoil."""
    pair = signer or key(1)
    own = ec.generate_private_key(ec.SECP256R1())
    spki = own.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    builder = (template or create_cert_template()).public_key(own.public_key())
    builder = change(add_libp2p_extension(builder, pair.public_key, pair.private_key.sign(signed + spki)))
    return builder.sign(sign_with or own, hashes.SHA256())


def test_a_good_one_proves_its_id():
    assert proved_peer([certificate()]) == peer_id(1)
    configuration = QuicIdentity(key(1).private_key).configuration(
        is_client=True, idle_s=1, datagram_bytes=1200, stream_window=1, connection_window=1
    )
    assert proved_peer([configuration.certificate]) == peer_id(1)
    assert configuration.alpn_protocols == ["libp2p"]


def dated(begins: datetime.datetime) -> x509.CertificateBuilder:
    """A template that is valid for one day."""
    name = x509.Name([])
    builder = x509.CertificateBuilder().subject_name(name).issuer_name(name).serial_number(1)
    return builder.not_valid_before(begins).not_valid_after(begins + datetime.timedelta(days=1))


class Clock(datetime.datetime):
    """What the library takes for the time."""

    shows = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)

    @classmethod
    def now(cls, tz=None):
        return cls.shows


@pytest.mark.parametrize("year", [1970, 2024, 2038, 2107, 9999])
def test_others_take_ours_whatever_their_clock_shows(monkeypatch, year):
    """The library checks dates as released programs, go-libp2p and rust-libp2p do."""
    monkeypatch.setattr(libp2p.security.tls.certificate, "datetime", Clock)
    monkeypatch.setattr(Clock, "shows", datetime.datetime(year, 1, 1, tzinfo=datetime.UTC))
    identity = QuicIdentity(key(1).private_key).configuration(
        is_client=False, idle_s=1, datagram_bytes=1200, stream_window=1, connection_window=1
    )
    assert ID.from_pubkey(verify_certificate_chain([identity.certificate])) == peer_id(1)


@pytest.mark.parametrize("year", [1970, 2020, 2200])
def test_whose_clock_is_wrong_proves_its_id_all_the_same(year):
    theirs = certificate(template=dated(datetime.datetime(year, 1, 1, tzinfo=datetime.UTC)))
    assert proved_peer([theirs]) == peer_id(1)


def with_critical(builder):
    return builder.add_extension(x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), b"?"), critical=True)


def with_a_lot(builder):
    return builder.add_extension(
        x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3"), bytes(5000)), critical=False
    )


def without_extension() -> x509.Certificate:
    own = ec.generate_private_key(ec.SECP256R1())
    return create_cert_template().public_key(own.public_key()).sign(own, hashes.SHA256())


def with_garbage(size: int) -> x509.Certificate:
    own = ec.generate_private_key(ec.SECP256R1())
    oid = x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1")
    extension = x509.UnrecognizedExtension(oid, encode_signed_key(b"\xff" * size, b"\xff" * size))
    builder = create_cert_template().public_key(own.public_key()).add_extension(extension, critical=False)
    return builder.sign(own, hashes.SHA256())


BAD = {
    "none": list,
    "a chain": lambda: [certificate(), certificate()],
    "not signed by itself": lambda: [certificate(sign_with=ec.generate_private_key(ec.SECP256R1()))],
    "a signature over something else": lambda: [certificate(signed=b"other purpose:")],
    "an unknown critical extension": lambda: [certificate(change=with_critical)],
    "too large": lambda: [certificate(change=with_a_lot)],
    "no identity": lambda: [without_extension()],
    "garbage for an identity": lambda: [with_garbage(1)],
    "much garbage for an identity": lambda: [with_garbage(1000)],
    "secp256k1": lambda: [certificate(signer=secp256k1.key_pair())],
}


@pytest.mark.parametrize("case", BAD)
def test_anything_else_is_refused(case):
    with pytest.raises(SecurityUpgradeFailure):
        proved_peer(BAD[case]())


def test_the_identity_is_not_taken_from_another_certificate():
    """The extension of one certificate, stuck into another: its signature is over the wrong key."""
    stolen = x509.load_pem_x509_certificate(
        generate_certificate(key(2).private_key, create_cert_template())[0].encode()
    )
    extension = stolen.extensions.get_extension_for_oid(x509.ObjectIdentifier("1.3.6.1.4.1.53594.1.1"))
    own = ec.generate_private_key(ec.SECP256R1())
    builder = create_cert_template().public_key(own.public_key()).add_extension(extension.value, critical=False)
    with pytest.raises(SecurityUpgradeFailure):
        proved_peer([builder.sign(own, hashes.SHA256())])
