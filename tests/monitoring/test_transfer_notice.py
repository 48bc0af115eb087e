"""The offer to train during the exchange."""

import pytest

from peer.config.features import features_of
from peer.core.rounds.round_time import RoundTime
from peer.monitoring.transfer_notice import TransferNotice
from peer.status.notices import Notices
from tests.train.script.sites import new_swarm


@pytest.mark.parametrize(
    ("training_s", "transfer_s", "settings", "is_offered"),
    [
        (19.0, 10.0, {}, True),
        (21.0, 10.0, {}, False),
        (0.1, 2.0, {}, False),
        (19.0, 10.0, {"pieces": True}, False),
        (19.0, 10.0, {"changes": False}, False),
    ],
)
def test_pieces_are_offered_where_they_would_help(training_s, transfer_s, settings, is_offered):
    swarm, notices = new_swarm(**settings), Notices()
    notice = TransferNotice(notices)
    for round in range(3):
        assert not notices.all()
        notice.note(RoundTime(training_s + round / 100, transfer_s=transfer_s), swarm, features_of(swarm))
    assert bool(notices.all()) == is_offered
