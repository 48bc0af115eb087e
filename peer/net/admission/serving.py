"""The server of `/murmuration/join/1`, which answers newcomers: one request and one answer per stream.

Strangers may use this protocol, so its cost is bounded. The server limits concurrent requests, the rate per subnet (/24
or /48) and the time per request. Only an admitted newcomer gets the task's files, which follow the `JoinAccepted`.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec
import trio

from peer.core.admission.messages import MAX_ANSWER_BYTES, JoinAccepted, JoinAnswer, JoinRejected, JoinRequest
from peer.core.messages import PeerId
from peer.core.routing.rate_limits import DialQuota, DialRates
from peer.errors import FramingError
from peer.net.content.protocol import TransferDeadlines, Uplink
from peer.net.link import MessageReader, send_message
from peer.net.transport import FaultLog, Stream, Transport

JOIN_PROTOCOL: Final = "/murmuration/join/1"
MAX_AT_ONCE = 16
ANSWER_S = 20.0  # the first admission after a start waits to sync our state with other members
RATES = DialRates(per_s=40.0, burst=120.0, per_place_per_s=1.0, per_place_burst=40.0, max_wait_s=0.0)
"""A request costs about 1 ms of signature checks. A newcomer may send two: for the settings, then for admission."""

FILE_PACE = TransferDeadlines(min_bytes_per_s=32 * 1024)
"""Files are small and slots are few, so a slower newcomer loses its slot."""

Answer = Callable[[JoinRequest, PeerId], Awaitable[JoinAnswer]]


class JoinServer:
    """Passes requests to `answer` and sends back its result.

    `ip_of` returns a connected peer's IP, or None. `files` has the contents of the task's files, with b"" for a file
    that this device lacks.
    """

    def __init__(
        self,
        answer: Answer,
        fault_log: FaultLog,
        *,
        ip_of: Callable[[PeerId], str | None] = lambda peer: None,  # noqa: ARG005  # all peers then share one quota
        rates: DialRates = RATES,
        files: Sequence[bytes] = (),
        uplink: Uplink | None = None,
    ) -> None:
        self._answer = answer
        self._ip_of = ip_of
        self._quota = DialQuota(rates)
        self._files = files
        self._uplink = uplink or Uplink()
        self._num_now = 0
        self._fault_log = fault_log

    def register(self, transport: Transport) -> None:
        transport.set_handler(JOIN_PROTOCOL, self.handle)

    async def handle(self, stream: Stream) -> None:
        is_busy = self._num_now >= MAX_AT_ONCE
        if is_busy or self._quota.take(self._ip_of(stream.peer), trio.current_time()) is None:
            self._fault_log.note("too_many_questions", stream.peer)
            with trio.move_on_after(ANSWER_S):
                await send_message(stream, JoinRejected("busy"))
                await stream.aclose()
            return
        self._num_now += 1
        try:
            with trio.fail_after(ANSWER_S):
                request = await MessageReader[JoinRequest](stream, JoinRequest).receive()
                if request is None:
                    return
                answer = await self._answer(request, stream.peer)
                files = self._files if isinstance(answer, JoinAccepted) and request.wants_files else ()
                if isinstance(answer, JoinAccepted):
                    answer = msgspec.structs.replace(answer, file_bytes=tuple(map(len, files)))
                await send_message(stream, answer, MAX_ANSWER_BYTES)
            with trio.fail_after(FILE_PACE.piece_s(sum(map(len, files)))):
                for content in files:
                    await self._uplink.send(stream, content, FILE_PACE)
                await stream.aclose()
        except FramingError as error:
            self._fault_log.note(error.kind, stream.peer)
        except trio.TooSlowError:
            self._fault_log.note("stalled", stream.peer)
        finally:
            self._num_now -= 1
