"""The figures in an export. It leaves the site, so they follow the same policy as messages. Imports torch."""

from msgspec.structs import replace

from peer.config.disclosure import MIN_GROUP, Disclosure
from peer.config.peer_file import PeerFile
from peer.config.swarm_file import SwarmFile
from peer.evaluation.metrics import COMMON, HELD_OUT, EvaluationResult
from peer.inference.model import StoredModel, evaluate_set
from peer.train.data.splits import split_data
from peer.train.oracles.releases import Releases


def exported_figures(stored: StoredModel, peer: PeerFile, swarm: SwarmFile, batch_size: int) -> list[EvaluationResult]:
    """Measure the model on the common test set, or else on the held-out rows. Returns nothing without either."""
    data = peer.data
    common = stored.task.common_test()
    if common is not None:
        return [evaluate_set(stored, common, COMMON, batch_size, at_most=data.measured)]
    if data.path is None or swarm.privacy.epsilon:  # no records are held out under ε
        return []
    releases = Releases(split_data(stored.task, data, stored.edition, peer.store.folder / "snapshots"), data.measured)
    if releases.held_out.samples is None:
        return []
    found = evaluate_set(stored, releases.held_out.samples, HELD_OUT, batch_size, at_most=data.measured)
    shared = Disclosure.for_swarm(swarm).shareable(releases.counted(found))
    if shared is None:
        return [found.without_figures()]
    min_rows = releases.min_rows(MIN_GROUP)
    if any(0 < row.samples < min_rows for row in shared.classes):  # the other classes would give its figures away
        return [replace(shared, classes=(), auc=None, ranked=None)]
    return [shared]
