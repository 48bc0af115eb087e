"""Decides whether a device can work, for `/readyz`."""

from peer.status.device import Status
from peer.status.waiting import Wait


def why_not_ready(status: Status) -> str:
    """Return what keeps the device from working, or "". The words reveal nothing about its data.

    A device that is paused, has finished, or waits for other members is ready, because members must still reach it.
    """
    causes = {
        "its key is in use on another device": status.wait_reason == Wait.KEY_IN_USE,
        "the members reject it": status.shared.is_banned or (bool(status.shared.refused_by) and not status.num_links),
        "its owner has not agreed to the swarm's code": status.wait_reason == Wait.CONSENT,
        "its data is unusable": status.wait_reason == Wait.CORRECTION,
        "it cannot write to its disk": status.wait_reason == Wait.DISK or bool(status.saved.error),
        "its trainer fails": status.trainer.failures > 0 and not status.held_back,
        f"it is {status.state}": status.state in ("starting", "stopping") and not status.held_back,
    }
    return next((cause for cause, applies in causes.items() if applies), "")
