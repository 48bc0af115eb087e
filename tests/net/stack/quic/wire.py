"""Two QUIC connections and the network between them, without sockets and in virtual time."""

import random
from collections.abc import Callable

import trio
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.keys import KeyPair
from libp2p.peer.id import ID

from peer.net.stack import quic_connection, quic_stream
from peer.net.stack.connection import UnreadBudget
from peer.net.stack.quic_connection import QuicConnection
from peer.net.stack.quic_stream import Session
from peer.net.stack.quic_tls import QuicIdentity
from peer.net.transport import Limits

TICK_S = 5.0
DELAY_S = 0.01
GAP_S = 1e-9  # keeps datagrams in order: trio runs tasks that wake at the same time in a random order
CLIENT, SERVER = ("192.0.2.1", 4001), ("192.0.2.2", 4001)


def key(number: int) -> KeyPair:
    return create_new_key_pair(number.to_bytes(32, "big"))


def peer_id(number: int) -> ID:
    return ID.from_pubkey(key(number).public_key)


class End:
    """An endpoint with one connection."""

    def __init__(self, address: tuple[str, int], nursery: trio.Nursery, rng: random.Random):
        self.address = address
        self.connection: QuicConnection
        self.other: End
        self.is_blocked = False
        self.loss = 0.0
        self.jitter_s = 0.0
        self.sent_at: list[float] = []
        self.make: Callable[[bytes], QuicConnection] | None = None
        self.is_forgotten = False
        self._nursery = nursery
        self._rng = rng
        self._last_sent_at = -1.0

    def send(self, connection, datagrams):
        self.sent_at.append(trio.current_time())
        for datagram, _ in datagrams:
            self._last_sent_at = max(self._last_sent_at + GAP_S, trio.current_time())
            if self._rng.random() >= self.loss:
                queued_s = self._last_sent_at - trio.current_time()
                delay_s = queued_s + DELAY_S + self._rng.random() * self.jitter_s
                self._nursery.start_soon(self.other.deliver, datagram, self.address, delay_s)

    async def deliver(self, datagram: bytes, sender: tuple[str, int], delay_s: float) -> None:
        await trio.sleep(delay_s)
        if self.make is not None and datagram[0] & 0x80:
            self.connection = self.make(datagram[6 : 6 + datagram[5]])
            self.make = None
            self._nursery.start_soon(self.connection.run_timers)
        if self.make is None and not self.connection.is_closed:
            self.connection.receive(datagram, sender, trio.current_time())
            self.connection.settle()

    def add_id(self, connection_id, connection):
        pass

    def drop_id(self, connection_id):
        pass

    def forget(self, connection):
        self.is_forgotten = True


def session(number: int, *, is_client: bool, limits: Limits, original: bytes | None = None) -> Session:
    configuration = QuicIdentity(key(number).private_key).configuration(
        is_client=is_client,
        idle_s=2 * limits.keepalive_s,
        datagram_bytes=1232,
        stream_window=quic_stream.INITIAL_WINDOW,
        connection_window=quic_connection.CONNECTION_WINDOW,
    )
    return Session(configuration, limits.max_streams_per_peer, original)


class Pair:
    """A client (peer 1) and a server (peer 2); `dial` does the handshake, `serve` starts both."""

    def __init__(
        self, nursery: trio.Nursery, *, expected: ID | None = None, limits: Limits | None = None, seed: int = 0
    ):
        rng = random.Random(seed)
        limits = limits or Limits()
        self.nursery = nursery
        self.client_end, self.server_end = End(CLIENT, nursery, rng), End(SERVER, nursery, rng)
        self.client_end.other, self.server_end.other = self.server_end, self.client_end
        self.client_session = session(1, is_client=True, limits=Limits())
        self.client_end.connection = QuicConnection(
            self.client_end, self.client_session, Limits(), UnreadBudget(1 << 30), is_initiator=True, expected=expected
        )
        self.server_end.make = lambda original: QuicConnection(
            self.server_end,
            session(2, is_client=False, limits=limits, original=original),
            limits,
            UnreadBudget(limits.max_unread_bytes),
            is_initiator=False,
            expected=None,
        )

    @property
    def client(self) -> QuicConnection:
        return self.client_end.connection

    @property
    def server(self) -> QuicConnection:
        return self.server_end.connection

    async def dial(self) -> None:
        self.client_session.connect(SERVER, trio.current_time())
        self.client.settle()
        self.nursery.start_soon(self.client.run_timers)
        await self.client.handshaken()

    async def serve(self) -> None:
        await self.server.handshaken()
        for connection in (self.client, self.server):
            self.nursery.start_soon(connection.start)
            self.nursery.start_soon(self._janitor, connection)
        await trio.testing.wait_all_tasks_blocked()

    async def _janitor(self, connection: QuicConnection) -> None:
        while not connection.is_closed:
            await trio.sleep(TICK_S)
            connection.tick(trio.current_time())
