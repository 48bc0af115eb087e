"""The addresses of the members that this device knew last, so that it finds them after a restart."""

import contextlib
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import structlog

from peer.core.messages import MAX_ADDRESSES, PeerId
from peer.core.routing.addresses import split_peer
from peer.errors import StoreError
from peer.identity import public_key_of
from peer.system.atomic import atomic_write, plain_reason, quarantine

ADDRESS_BOOK_FILE = "addresses.json"
MAX_MEMBERS = 64
MAX_ADDRESS_BOOK_BYTES = 256 * 1024

log = structlog.get_logger()


class AddressBook:
    """The last known addresses of up to `MAX_MEMBERS` members, which the daemon dials at its start.

    They are only hints: a stale or damaged book costs a few dials, because members pass on current addresses.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._written: dict[str, list[str]] = {}

    def read(self) -> list[str]:
        """Return all addresses in the book, or none if it cannot be read."""
        try:
            with self._path.open("rb") as file:
                book = msgspec.json.decode(file.read(MAX_ADDRESS_BOOK_BYTES), type=dict[str, list[str]])
        except FileNotFoundError:
            return []
        except OSError as error:
            log.warning("address_book_unreadable", path=str(self._path), error=plain_reason(error))
            return []
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            with contextlib.suppress(StoreError):
                log.warning("file_damaged", path=str(self._path), error=str(error), now=quarantine(self._path).name)
            return []
        return [
            address for addresses in book.values() for address in addresses[:MAX_ADDRESSES] if _names_a_peer(address)
        ]

    def write(self, members: Mapping[PeerId, Sequence[str]]) -> None:
        """Replace the book if it has changed. A failure, such as a full disk, is only logged."""
        book = {str(peer): list(addresses) for peer, addresses in sorted(members.items())[:MAX_MEMBERS] if addresses}
        if book == self._written:
            return
        try:
            atomic_write(self._path, msgspec.json.encode(book))
        except StoreError as error:
            log.info("address_book_not_written", error=str(error))
        else:
            self._written = book


def _names_a_peer(address: str) -> bool:
    """Return whether the peer id in an address is valid. The disk may have corrupted a letter."""
    peer = split_peer(address)[1]
    try:
        return peer is None or bool(public_key_of(PeerId(peer)))
    except ValueError:
        return False
