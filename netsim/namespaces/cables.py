"""Emulated lines between network namespaces, with delay, loss and a rate limit. Creating one needs root.

A cable is a pair of TAP devices. One process copies the frames of all cables and applies delay, loss and rate, so the
kernel needs no netem. The router of `netsim.containers` uses the same `LinkDirection` and device functions.
"""

import contextlib
import fcntl
import os
import random
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from netsim.namespaces.spaces import ENDING_S, LabError, entered

if TYPE_CHECKING:
    from netsim.namespaces.plan import LinkPlan


MAX_HELD = 20_000  # packets on their way in one direction: 30 MB, a second at 240 Mbit/s
QUEUE_S = 0.1  # how long the queue before a rate limit may get


class LinkQuality(msgspec.Struct, frozen=True, kw_only=True):
    """How a line treats packets, in both directions. A `rate_bytes_s` of 0 means unlimited."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    loss: float = 0.0
    rate_bytes_s: float = 0.0


@dataclass
class LinkDirection:
    """One direction of a line, without I/O or a clock. A packet passes three stages.

    loss      it is lost with probability `loss`
    rate      it waits for the packets before it, and is dropped if that takes over `QUEUE_S` (a drop-tail queue)
    delay     it takes `delay_s` ± `jitter_s`, and never overtakes another packet
    """

    qualities: LinkQuality
    rng: random.Random
    held: deque[tuple[float, bytes]] = field(default_factory=deque)
    num_lost: int = 0
    num_dropped: int = 0
    _sent_at: float = 0.0  # when the line is free again
    _last_arrival: float = 0.0

    def send(self, frame: bytes, now: float) -> None:
        """Put a frame on the line."""
        want = self.qualities
        if want.loss and self.rng.random() < want.loss:
            self.num_lost += 1
            return
        sent_at = now
        if want.rate_bytes_s:
            begins = max(self._sent_at, now)
            if begins - now > QUEUE_S:
                self.num_dropped += 1
                return
            sent_at = self._sent_at = begins + len(frame) / want.rate_bytes_s
        if len(self.held) >= MAX_HELD:
            self.num_dropped += 1
            return
        jitter = self.rng.uniform(-want.jitter_s, want.jitter_s) if want.jitter_s else 0.0
        self._last_arrival = max(self._last_arrival, sent_at + max(0.0, want.delay_s + jitter))
        self.held.append((self._last_arrival, frame))

    def arrived(self, now: float) -> list[bytes]:
        """Return the frames that have reached the other end by now, in order."""
        frames = []
        while self.held and self.held[0][0] <= now:
            frames.append(self.held.popleft()[1])
        return frames

    def next_arrival(self) -> float | None:
        """Return when the next frame arrives, or None if the line is empty."""
        return self.held[0][0] if self.held else None


PACKET_BYTES = 65_535
BATCH = 64  # packets read from one device before the others get their turn
TUN, TAP = 0x1001, 0x1002  # linux/if_tun.h: IFF_TUN and IFF_TAP, each with IFF_NO_PI
_TUNSETIFF = 0x400454CA


def open_device(name: str, kind: int) -> int:
    """Create a `TUN` or `TAP` device in this thread's namespace, and return its non-blocking descriptor.

    The kernel segments before the device, so each read is one packet of at most the MTU.
    """
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH22x", name.encode(), kind))
    return descriptor


def read_packets(descriptor: int) -> Iterator[bytes]:
    """Yield up to `BATCH` packets that wait at a device."""
    with contextlib.suppress(OSError):  # no more packets, or the interface is down
        for _ in range(BATCH):
            yield os.read(descriptor, PACKET_BYTES)


def wait_for_work(descriptors: Sequence[int], arrivals: Iterable[float | None]) -> list[int]:
    """Wait until a descriptor is readable or the earliest arrival is due. Return the readable descriptors."""
    due = min((at for at in arrivals if at is not None), default=None)
    return select.select(descriptors, [], [], None if due is None else max(0.0, due - time.monotonic()))[0]


class CableSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A cable: the namespace and the name of the device at each end."""

    name: str
    ends: tuple[tuple[str, str], tuple[str, str]]
    qualities: LinkQuality


class Cables(msgspec.Struct, frozen=True, kw_only=True):
    """All cables of a lab: the argument of the cable process."""

    cables: tuple[CableSpec, ...]
    seed: int = 1


class CableChange(msgspec.Struct, frozen=True, kw_only=True):
    """New qualities for the cable `name`."""

    name: str
    qualities: LinkQuality


def run_cables(cables: Cables) -> None:
    """Run the cable process until standard input ends. Raises `LabError`, `OSError`.

    It prints `ready` when the devices exist. It reads one `CableChange` as JSON per line, and answers each with
    `changed`.
    """
    ways: dict[
        int, tuple[LinkDirection, int]
    ] = {}  # device that is read -> its direction, and the device at the far end
    by_name: dict[str, list[LinkDirection]] = {}
    for spec in cables.cables:
        a, b = (_tap(namespace, device) for namespace, device in spec.ends)
        near, far = by_name[spec.name] = [
            LinkDirection(spec.qualities, random.Random(f"{cables.seed}/{spec.name}/{way}")) for way in ("near", "far")
        ]
        ways[a], ways[b] = (near, b), (far, a)
    stdin, pending = sys.stdin.fileno(), b""
    print("ready", flush=True)  # noqa: T201
    while True:
        now = time.monotonic()
        for direction, sink in ways.values():
            for frame in direction.arrived(now):
                try:
                    os.write(sink, frame)
                except OSError:  # its queue is full, or the interface is down
                    direction.num_dropped += 1
        readable = wait_for_work([*ways, stdin], (direction.next_arrival() for direction, _ in ways.values()))
        now = time.monotonic()
        for source in ways.keys() & readable:
            for frame in read_packets(source):
                ways[source][0].send(frame, now)
        if stdin in readable:
            if not (received := os.read(stdin, 65_536)):
                return
            *lines, pending = (pending + received).split(b"\n")
            for line in lines:
                change = msgspec.json.decode(line, type=CableChange)
                for direction in by_name[change.name]:
                    direction.qualities = change.qualities
                print("changed", flush=True)  # noqa: T201


def _tap(namespace: str, device: str) -> int:
    with entered(namespace):
        return open_device(device, TAP)


def qualities_of(link: LinkPlan) -> LinkQuality:
    """Return a plan's link in the cable's units."""
    return LinkQuality(
        delay_s=link.delay_ms / 1e3,
        jitter_s=link.jitter_ms / 1e3,
        loss=link.loss,
        rate_bytes_s=link.rate_mbit_s * 1e6 / 8,
    )


class CableProcess:
    """A context manager that runs the cable process. The TAP devices exist inside the block."""

    def __init__(self, cables: Sequence[CableSpec], seed: int) -> None:
        self._names = {cable.name for cable in cables}
        self._order = msgspec.json.encode(Cables(cables=tuple(cables), seed=seed)).decode()
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> CableProcess:
        # Imported here, so that the cable process and the container router do not load the daemon's modules.
        from peer.system.platforms import die_with_parent

        if self._names:
            self._process = subprocess.Popen(  # noqa: S603  # our own program
                [sys.executable, "-P", "-m", "netsim.namespaces.cables", self._order],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,  # Ctrl-C reaches only the lab, which then ends this process
                preexec_fn=die_with_parent,
            )
            try:
                self._expect("ready")
            except BaseException:
                self._end()
                raise
        return self

    def __exit__(self, *_: object) -> None:
        self._end()

    def change(self, name: str, link: LinkPlan) -> None:
        """Change the qualities of a cable and wait until they apply. Raises `LabError` if the line is no cable."""
        if name not in self._names:
            raise LabError(f"the line of {name!r} cannot be changed; set `adjustable = true` in its link")
        assert self._process is not None
        assert self._process.stdin is not None
        with contextlib.suppress(OSError):  # the process has ended, and `_expect` reports why
            self._process.stdin.write(msgspec.json.encode(CableChange(name=name, qualities=qualities_of(link))) + b"\n")
            self._process.stdin.flush()
        self._expect("changed")

    def _expect(self, word: str) -> None:
        assert self._process is not None
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        output = self._process.stdout.readline().decode(errors="replace").strip()
        if output != word:
            last = self._process.stderr.read(4096).decode(errors="replace").strip().splitlines()
            raise LabError(f"the cables ended: {last[-1] if last else 'no error message'}")

    def _end(self) -> None:
        process, self._process = self._process, None
        if process is None:
            return
        for pipe in (process.stdin, process.stdout, process.stderr):
            assert pipe is not None
            with contextlib.suppress(OSError):
                pipe.close()
        try:
            process.wait(ENDING_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


if __name__ == "__main__":
    run_cables(msgspec.json.decode(sys.argv[1], type=Cables))
