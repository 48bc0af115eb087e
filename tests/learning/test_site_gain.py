"""The daemon asks for a table's gain without blocking the rounds."""

from types import SimpleNamespace

import trio
from msgspec.structs import replace

from peer.config.swarm_file import example_swarm
from peer.learning.gain import COMPARE_S, SiteGain
from peer.learning.trainer_supervisor import LearningProgress
from peer.status.device import GainStatus
from peer.status.notices import Notices
from peer.train.client.version_requests import Gain
from topology.registry import ComponentSpec


async def test_a_pending_gain_is_requested_again_for_the_same_model(nursery, autojump_clock):
    found = GainStatus(together=0.9, alone=0.8)
    answers = [Gain(is_pending=True), Gain(is_pending=True), Gain(found)]

    async def call(request):
        assert request.wait_s == 0
        return answers.pop(0)

    gain = SiteGain(replace(example_swarm(), task=ComponentSpec("table")), None, Notices())
    progress = LearningProgress(mixed=SimpleNamespace(num_mixed=1))
    nursery.start_soon(gain.run, SimpleNamespace(progress=progress, supervisor=SimpleNamespace(call=call)))
    await trio.sleep(10 * COMPARE_S)
    assert gain.newest == found
