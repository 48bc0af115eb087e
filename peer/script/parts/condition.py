"""A notice that lasts as long as its cause."""

from peer.train.client.notices import NoticeHook, Topic


class Condition:
    """Reports `event` only when it begins or ends."""

    def __init__(self, event: Topic, on_notice: NoticeHook) -> None:
        self._event = event
        self._on_notice = on_notice
        self._is_shown = False

    def show(self, says: str) -> None:
        """Begin the notice, or end it if `says` is empty."""
        if bool(says) != self._is_shown:
            self._is_shown = bool(says)
            self._on_notice(self._event, says)
