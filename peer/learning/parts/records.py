"""The observers that record each gossip step: the members' weights, and the log."""

import math
from collections.abc import Callable

import structlog
import trio

from peer.core.rounds.influence import MixShare, WeightLossCause
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_parts import Observer, RoundResult
from peer.learning.trainer_supervisor import LearningProgress
from peer.train.client.requests import SnapshotWritten

log = structlog.get_logger()


def ends_round(exchange: RoundExchange, result: RoundResult) -> bool:
    """Return whether `result` belongs to the last gossip step of a round with an exchange."""
    steps = exchange.core.config.gossip_steps
    return result.written is not None and result.ready.next_gossip_step // steps > result.ready.gossip_step // steps


class WeightRecord(Observer):
    """Records who is in the model. `has_ended_early()` says that only this device has stopped its local steps."""

    def __init__(self, progress: LearningProgress, has_ended_early: Callable[[], bool] = lambda: False) -> None:
        self._progress = progress
        self._has_ended_early = has_ended_early

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:
        if result.written is None:
            return
        influence = exchange.sites.influence
        now = trio.current_time()
        shares = dict(result.shares)
        for peer in exchange.node.starting.intersection(shares):
            if shares[peer].cause is WeightLossCause.LATE:
                shares[peer] = shares[peer]._replace(cause=WeightLossCause.STARTING)
        if shares and self._has_ended_early():
            own_id = exchange.node.membership.own_id
            due = exchange.sites.due_weights(shares, self._progress.samples)
            shares[own_id] = MixShare(due[own_id], 0.0, WeightLossCause.ENDED)
        influence.note_mix(shares, now)
        if ends_round(exchange, result):
            has_mixed = any(one.got for one in result.mixed.weights.values())
            influence.note_round(result.neighbours, now, has_mixed=has_mixed)


class RoundLog(Observer):
    """Writes one line for each gossip step, and then calls `on_logged()`."""

    def __init__(self, progress: LearningProgress, on_logged: Callable[[], None] = lambda: None) -> None:
        self._progress = progress
        self._on_logged = on_logged

    def step_ended(self, exchange: RoundExchange, result: RoundResult) -> None:
        gossip_steps = exchange.core.config.gossip_steps
        if result.written is not None:
            self._log_exchange(result, result.written, gossip_steps)
        else:
            log.info(
                "round_without_exchange",
                round=result.ready.gossip_step // gossip_steps,
                accuracy=round(result.mixed.accuracy, 4),
                metric=self._progress.metric,
                duration_s=round(self._progress.round_s, 3),
                saved=result.is_saved,
            )
        self._on_logged()

    def _log_exchange(self, result: RoundResult, written: SnapshotWritten, gossip_steps: int) -> None:
        ready = result.ready
        mixed = result.mixed
        number, step = divmod(ready.gossip_step, gossip_steps)
        if not mixed.heard_enough:
            log.warning("too_few_to_mix", round=number, num_heard=len(ready.slots), num_expected=ready.num_expected)
        log.info(
            "round",
            round=number,
            **({"gossip_step": step} if gossip_steps > 1 else {}),
            next_round=ready.next_gossip_step // gossip_steps,
            **({"model_replaced": True} if ready.catches_up else {}),
            loss=round(written.loss, 4) if math.isfinite(written.loss) else None,  # NaN if training diverged
            accuracy_local=None if written.repeats_accuracy else round(written.accuracy, 4),
            accuracy_mixed=round(mixed.accuracy, 4),
            metric=self._progress.metric,
            **self._progress.auc_field,
            disagreement=round(mixed.disagreement, 4),
            num_heard=len(ready.slots),
            num_mixed=mixed.num_mixed,
            num_expected=ready.num_expected,
            met_quorum=ready.met_quorum,
            duration_s=round(self._progress.round_s, 3),
            saved=result.is_saved,
        )
