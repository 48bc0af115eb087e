"""Answers the daemon's requests in a second thread, while the script trains."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

from peer.train.client.requests import AnyRequest


class Background:
    """Runs one request at a time. Only the script's thread calls its methods."""

    def __init__(self) -> None:
        self._request: AnyRequest | None = None
        self._answer: Future[Any] | None = None

    @property
    def has_answer(self) -> bool:
        return self._answer is not None and self._answer.done()

    def has(self, request: AnyRequest) -> bool:
        """Return whether this very request was started, and its answer is not yet taken."""
        return request is self._request

    def start(self, request: AnyRequest, answer: Callable[[AnyRequest], Any]) -> None:
        """Call `answer(request)` in a thread that ends with it."""
        self.wait()
        thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="murmuration")
        self._request, self._answer = request, thread.submit(answer, request)
        thread.shutdown(wait=False)

    def wait(self) -> None:
        """Call this before any other use of the trainer."""
        if self._answer is not None:
            wait([self._answer])

    def take(self) -> Any:
        """Wait for the answer and return it, or raise its error."""
        answer = self._answer
        assert answer is not None
        self._request = self._answer = None
        return answer.result()

    def discard(self) -> None:
        """Wait for the answer, and forget it. The daemon has sent another request."""
        self.wait()
        self._request = self._answer = None
