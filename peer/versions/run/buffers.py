"""Publishes the checksums of a script's constant local buffers, and names those that differ at another site."""

from peer.core.sources import Source
from peer.core.versions.buffers import BufferChecksums
from peer.learning.shell import LearningLoop
from peer.quoting import listed
from peer.status.notices import Notices
from peer.train.client.script_executor import ScriptExecutor
from peer.versions.posts import BUFFERS, PostBoard

TOPIC = "unlike buffers"
REMEDY = (
    "Ignore this if each site needs its own values. Otherwise compute them with murmuration.pooled_mean_std or "
    "pooled_categories, or from a fixed seed, and train in a new swarm."
)


async def compare_buffers(board: PostBoard, notices: Notices, learning: LearningLoop | None) -> None:
    """Update the post and the notice. Raises `StateError` or `StoreError`."""
    script = learning and learning.supervisor.executor
    if not isinstance(script, ScriptExecutor) or not board.policy.allows(Source.BUFFER_CHECKSUMS):
        return
    if (own := script.constant_buffers) is None:
        return
    post = BufferChecksums.of(own) if own else None
    if post != board.own.buffers:
        await board.confirmed()
        await board.publish({BUFFERS: post})
    survey = board.survey()
    others = (posts.buffers for peer, posts in survey.posts.items() if peer not in survey.gone)
    names = sorted({name for theirs in others if theirs for name in theirs.differing(own)})
    if names:
        says = f"These constant buffers stay local, and have other values at another site: {listed(names, len(names))}."
        notices.say(TOPIC, says, REMEDY)
    else:
        notices.end(TOPIC)
