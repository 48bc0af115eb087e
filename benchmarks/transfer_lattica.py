"""One process of `benchmarks.transfer --lattica PYTHON`: Lattica's own Python SDK, in an environment of its own.

Run as a file by the Python of that environment (`pip install lattica`), so it imports nothing of ours. JSON lines on
standard input and output, as `benchmarks.measuring` says. Loopback TCP, no mDNS, no UPnP, nothing else switched off.
Three ways to move the same bytes: a stream call that carries them (up), one that returns them (down), and a block by
its CID (block), which Lattica checks against its hash as we do. What comes is written to a file, as by us.
"""

import json
import sys
import time
from functools import cache
from pathlib import Path
from typing import Any

from lattica import ConnectionHandler, Lattica, rpc_stream  # type: ignore[import-not-found]  # in another environment

FOLDER, SEED, PORT = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
BLOCK_TIMEOUT_S = 60


@cache
def content(size_mb: int) -> bytes:
    """Bytes that no two processes or sizes share."""
    block = (b"%d/%d/" % (SEED, size_mb)) * 300_000
    return b"".join(block[i : i + 1_000_000] for i in range(size_mb))


class Mover(ConnectionHandler):  # type: ignore[misc]  # Any: see above
    """The service that both processes register."""

    @rpc_stream  # type: ignore[untyped-decorator]
    def take(self, data: bytes) -> int:
        """Receive."""
        (FOLDER / "received").write_bytes(data)
        return len(data)

    @rpc_stream  # type: ignore[untyped-decorator]
    def give(self, size_mb: int) -> bytes:
        """Send."""
        return content(size_mb)


class Peer:
    """Obeys commands."""

    def __init__(self) -> None:
        FOLDER.mkdir(exist_ok=True)
        self._builder = Lattica.builder().with_listen_addrs([f"/ip4/127.0.0.1/tcp/{PORT}"])
        self._builder.with_mdns(False).with_upnp(False).with_storage_path(str(FOLDER / "store"))
        self._builder.with_dht_db_path(str(FOLDER / "dht")).with_key_path(str(FOLDER / "key"))

    def start(self, bootstraps: list[str]) -> dict[str, Any]:
        """Start, and wait for the other."""
        builder = self._builder.with_bootstraps(bootstraps) if bootstraps else self._builder
        self._lattica = builder.build()
        self._mover = Mover(self._lattica)
        while bootstraps and not self._lattica.get_all_peers():
            time.sleep(0.1)
        peer = self._lattica.peer_id()
        return {"peer": peer, "address": f"/ip4/127.0.0.1/tcp/{PORT}/p2p/{peer}"}

    def warm(self, size_mb: int) -> dict[str, Any]:
        """Make what will be moved."""
        content(size_mb)
        return {}

    def put(self, size_mb: int) -> dict[str, Any]:
        """Put the block into Lattica's store."""
        return {"cid": self._lattica.put_block(content(size_mb))}

    def up(self, peer: str, size_mb: int) -> dict[str, Any]:
        """Move it to the other."""
        began = time.perf_counter()
        assert self._mover.get_stub(peer).take(content(size_mb)).result() == size_mb * 1_000_000
        return {"time_s": time.perf_counter() - began}

    def down(self, peer: str, size_mb: int) -> dict[str, Any]:
        """Have the other move it here."""
        began = time.perf_counter()
        self._keep(self._mover.get_stub(peer).give(size_mb).result(), size_mb)
        return {"time_s": time.perf_counter() - began}

    def block(self, cid: str, size_mb: int) -> dict[str, Any]:
        """Get the other's block; a time-out of Lattica's is reported as no time."""
        began = time.perf_counter()
        try:
            _, data = self._lattica.get_block(cid, timeout_secs=BLOCK_TIMEOUT_S)
        except RuntimeError:
            return {"time_s": None}
        self._keep(data, size_mb)
        self._lattica.remove_block(cid)
        return {"time_s": time.perf_counter() - began}

    def _keep(self, data: bytes, size_mb: int) -> None:
        (FOLDER / "received").write_bytes(data)
        assert len(data) == size_mb * 1_000_000


def main() -> None:
    """Obey until standard input ends."""
    peer = Peer()
    print("{}", flush=True)
    for line in sys.stdin:
        command = json.loads(line)
        print(json.dumps(getattr(peer, command.pop("do"))(**command)), flush=True)


if __name__ == "__main__":
    main()
