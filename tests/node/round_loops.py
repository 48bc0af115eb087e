"""Builds loops of the protocol `rounds` from their parts, for tests that have no swarm file."""

from functools import partial
from typing import get_args

from peer.core.merge.messages import GroupMessage
from peer.core.progress import ProgressMonitor
from peer.core.run.closing import ClosingRounds
from peer.core.timers import Backoff
from peer.learning.parts.endings import FinalModel, GroupMerge, SecretMerge
from peer.learning.parts.newest_model import Adoption, NewestModel
from peer.learning.parts.overlap import Overlap
from peer.learning.parts.partners import PartnerExchange
from peer.learning.parts.pause import RoundPause
from peer.learning.parts.records import RoundLog, WeightRecord
from peer.learning.parts.roll_call import RollCall
from peer.learning.parts.script_gate import ScriptGate
from peer.learning.protocols.hop_exchange import HopExchange
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import RoundParts
from peer.learning.protocols.rounds import RoundLearning, RoundOptions
from peer.learning.protocols.snapshot_files import SnapshotWriter, WholeFiles
from peer.learning.sites import Sites
from peer.learning.trainer_supervisor import TrainerSupervisor


def round_loop(node, executor, **settings):
    """Return a loop. Its `changed(**settings)` builds it again with other settings."""
    loop = _loop(node, executor, **settings)
    loop.changed = partial(round_loop, node, executor, **settings)
    return loop


def _loop(
    node,
    executor,
    *,
    make_core,
    describe,
    sign,
    rng,
    plan=None,
    partners=None,
    newest=None,
    make_merge=None,
    is_secret=False,
    on_adopted=None,
    overlaps=False,
    interval_s=0.0,
    backoff=None,
    **options,
):
    options = RoundOptions(**options)
    supervisor = TrainerSupervisor(executor, restart=Backoff(1.0, 8.0), rng=rng)
    writer = SnapshotWriter(node, supervisor, describe, sign)
    sites = Sites(node)
    monitor = ProgressMonitor(backoff=backoff)

    async def make_exchange(opened):
        if plan is not None:
            exchange = HopExchange(node, make_core(opened), sites, WholeFiles(node, supervisor), plan)
        elif partners is not None:
            exchange = PartnerExchange(node, make_core(opened), sites, supervisor, partners)
        else:
            exchange = RoundExchange(node, make_core(opened), sites, WholeFiles(node, supervisor))
        exchange.side_messages = get_args(GroupMessage)
        return exchange

    adoption = Adoption(node, supervisor, on_saved=on_adopted)
    ending = final = FinalModel(supervisor, writer)
    if make_merge is not None:
        group = GroupMerge(final, make_merge, adoption, options.start_members)
        ending = SecretMerge(final, group) if is_secret else group
    pause = RoundPause(node, supervisor, interval_s, monitor)
    gate = ScriptGate(pause, supervisor, ClosingRounds(needs_last_round=bool(make_merge), has_partners=bool(partners)))
    weights = WeightRecord(supervisor.progress, gate.has_ended_early)
    parts = RoundParts(
        beginning=newest and NewestModel(supervisor, newest, adoption),
        gate=gate,
        gather=RollCall(Overlap(supervisor).gather if overlaps else RoundExchange.gathered, supervisor.progress).gather,
        observers=(weights, pause, RoundLog(supervisor.progress)),
        ending=ending,
    )
    return RoundLearning(node, supervisor, writer, make_exchange, parts, options, monitor=monitor, sites=sites)
