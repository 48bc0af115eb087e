"""The daemon's Prometheus metrics.

Most values are read from `Status` at each scrape, so the two always agree. Only histograms are collected as events
happen. Labels have a fixed set of values and are never peer ids, so a remote peer cannot add series.
"""

from collections.abc import Callable, Iterable, Iterator

from prometheus_client import CollectorRegistry, Histogram, disable_created_metrics, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from peer.core.routing.reachability import ReachStatus
from peer.status.device import Status

EVENTS = {
    "aggregated_in_vain": "MoDeST: averages that a later round made obsolete.",
    "copies_fetched": "Public copies of neighbours that were fetched in full (CHOCO).",
    "copies_moved": "Public copies of neighbours that were updated by differences.",
    "copies_served": "Requests of neighbours for this device's full public copy.",
    "copies_strayed": "Public copies that differed from the sender's after an update, and were fetched in full.",
    "doubts": "Pairs: accepted exchanges whose outcome did not arrive in time.",
    "doubts_committed": "Pairs: such exchanges that turned out to be committed.",
    "entries_accepted": "Entries of members' documents that were added to the shared state.",
    "entries_ahead": "Entries that were postponed because their author's clock is more than a minute ahead.",
    "entries_dropped": "Entries that were postponed because they arrive faster than they can be checked.",
    "entries_not_loaded": "Unusable entries in the journal, which are fetched again.",
    "entries_of_strangers": "Entries whose author is not a member.",
    "entries_refused": "Authentic entries that no member may write. They do not change the shared state.",
    "entries_repeated": "Entries that were already known.",
    "entries_throttled": "Entries that were postponed because their author exceeds the write rate.",
    "forks": "Members that were banned for signing two conflicting entries.",
    "group_ballots": "Attempts of this device to get agreement on the models of the final merge.",
    "group_messages_foreign": "Messages of a final merge that does not include this device.",
    "groups_settled": "Final merges that the members agreed on.",
    "meetings_missed": "Pairs: scheduled exchanges that were skipped because too many were queued.",
    "members_lost": "Members that were declared dead because they answered no ping and did not refute.",
    "members_refused": "Members that were ignored because `limits.max_members` was reached.",
    "members_suspected": "Members that did not answer, and were suspected by this device or others.",
    "messages_unexpected": "MoDeST: messages that belong to another protocol.",
    "mixings_refused": "Rounds without a mix, because too few models arrived for the mixing rule's guarantee.",
    "changes_received": "Received models of which only the change was fetched.",
    "models_admitted": "Received models that were accepted for mixing.",
    "models_ignored": "MoDeST: trained models that arrived too late, or for a finished round.",
    "models_late": "Answers to requests that had been abandoned.",
    "models_mixed": "Accepted models that were mixed.",
    "models_out_of_range": "MoDeST: models with an impossible round number.",
    "models_received": "Models that were received completely, with the right hash.",
    "models_refused": "Received models that were rejected. The reason is counted in `faults`.",
    "models_served": "Models that this device sent to a neighbour.",
    "news_unread": "Membership updates that were postponed because they arrive faster than they can be checked.",
    "offers_received": "Offers of a new model.",
    "offers_repeated": "Offers of a model that was already known.",
    "offers_replayed": "Offers that were older than a known one.",
    "offers_sent": "Offers that this device sent, repetitions included.",
    "pairs_answered": "Pairs: exchanges begun by others that were applied here.",
    "pairs_called_off": "Pairs: exchanges begun here that were aborted.",
    "pairs_committed": "Pairs: exchanges begun here that were applied.",
    "pairs_proposed": "Pairs: exchanges begun here.",
    "pairs_refused": "Pairs: exchanges begun here that found the neighbour busy.",
    "pairs_timed_out": "Pairs: exchanges begun here that got no answer in time.",
    "pairs_turned_down": "Pairs: exchanges begun by others that found this device busy, or whose model did not arrive.",
    "parcels_cancelled": "Pushes: shares that were recalled because their receipt was not confirmed in time.",
    "parcels_delivered": "Pushes: sent shares whose receipt was confirmed.",
    "parcels_given": "Pushes: shares of the local model that were sent.",
    "parcels_refunded": "Pushes: sent shares that were refunded.",
    "parcels_taken": "Pushes: shares that were received.",
    "parcels_voided": "Pushes: shares of others that were refunded because they did not arrive or were rejected.",
    "pings_sent": "MoDeST: pings to check that a candidate is alive.",
    "pulls_unanswered": "Requests for entries that a linked member did not answer in time.",
    "records_not_admitted": "Records of peers that do not belong to the swarm.",
    "requests_failed": "Requests for a model that failed, and were retried or abandoned.",
    "requests_refused": "Requests that the other side rejected (busy, unknown).",
    "requests_sent": "Requests for a model.",
    "requests_timed_out": "Requests without an answer in time.",
    "requests_unknown": "Requests of others for a model that this device does not have.",
    "rounds_aggregated": "MoDeST: rounds whose models this device averaged.",
    "rounds_alone": "MoDeST: rounds that did not begin because no other member was reachable.",
    "rounds_deadline": "Rounds that ended by deadline, without quorum.",
    "rounds_dropped": "MoDeST: rounds that were abandoned here because too few models arrived.",
    "rounds_restarted": "MoDeST: lost rounds that this device restarted.",
    "rounds_skipped": "Rounds that this device skipped to catch up with the swarm.",
    "secret_lists_mistrusted": "Attempts at a secret merge that this device rejected because its member list differs.",
    "secret_parts_unsound": "Damaged shares in secret merges.",
    "suspicions_ignored": "Suspicions raised by members that raise too many.",
    "suspicions_refuted": "Suspicions of this device that it refuted. Many indicate a bad line or a busy device.",
    "sends_failed": "MoDeST: models whose receiver did not answer.",
    "trained_in_vain": "MoDeST: local steps that finished after their round had ended.",
    "trainings_cancelled": "MoDeST: local steps that were cancelled because the swarm began a later round.",
    "view_requests_refused": "MoDeST: requests for the full member list that exceeded the rate limit.",
    "watchdog_probes": "MoDeST: probes that this device sent because it saw no progress.",
}
FAULT_KINDS = (
    "bad_dht_answer",
    "bad_file",
    "bad_message",
    "bad_muxer_frame",
    "bad_punch",
    "bad_record",
    "bad_request",
    "bad_root",
    "bad_suspicion",
    "bad_weight",
    "ballot_of_another",
    "commit_unasked",
    "connection_crash",
    "control_flood",
    "crashes_trainer",
    "cut_short",
    "dht_flood",
    "equivocation",
    "foreign_provider",
    "forged_accept",
    "forged_entry",
    "forged_proof",
    "frame_too_long",
    "handler_crash",
    "handshake",
    "model_too_large",
    "negative_variance",
    "negotiation",
    "no_hello",
    "norm_too_large",
    "not_a_member",
    "not_authentic",
    "not_finite",
    "record_expired",
    "record_too_large",
    "refused_entry",
    "relay_circuit_refused",
    "relay_message",
    "relay_reservation_refused",
    "settled_number",
    "stalled",
    "stalled_write",
    "too_long",
    "too_many_connections",
    "too_many_dial_backs",
    "too_many_from_subnet",
    "too_many_handshakes",
    "too_many_negotiating",
    "too_many_parcels",
    "too_many_punches",
    "too_many_questions",
    "too_many_records",
    "too_many_requests",
    "too_many_streams",
    "too_much_unread",
    "unexpected_message",
    "unfinished_streams",
    "unknown_channel",
    "unknown_namespace",
    "unknown_protocol",
    "unsolicited",
    "unsolicited_circuit",
    "window_exceeded",
    "wrong_group",
    "wrong_hash",
    "wrong_key",
    "wrong_model",
    "wrong_request_id",
    "wrong_shape",
    "wrong_size",
    "wrong_space",
    "wrong_swarm",
    "wrong_version",
)
ROUND_SECONDS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 60, 120, 300, 600, 1800, 3600)
AGE_SECONDS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60, 300, 1800, 7200)


class DaemonMetrics:
    """All metrics of one daemon. The registry is not global, so a process can run many daemons."""

    def __init__(self) -> None:
        # This switch is process-wide. Without it, each histogram adds a `_created` series.
        disable_created_metrics()  # type: ignore[no-untyped-call]  # the library leaves this one untyped
        self.registry = CollectorRegistry()
        self.round_seconds = self._histogram(
            "round_seconds", "Duration of a round: local steps, waiting, mixing.", ROUND_SECONDS
        )
        self.mixed_age_seconds = self._histogram(
            "mixed_age_seconds", "Age of each received model when it was mixed.", AGE_SECONDS
        )

    def watch(self, status: Callable[[], Status]) -> None:
        """Also export the values of `status()` at each scrape."""
        self.registry.register(_StatusCollector(status))

    def render(self) -> bytes:
        """Return everything in Prometheus' text format."""
        return generate_latest(self.registry)

    def _histogram(self, name: str, meaning: str, buckets: Iterable[float]) -> Histogram:
        return Histogram(f"murmuration_{name}", meaning, buckets=tuple(buckets), registry=self.registry)


class _StatusCollector(Collector):
    def __init__(self, status: Callable[[], Status]) -> None:
        self._status = status

    def describe(self) -> Iterable[Metric]:
        return ()  # otherwise, registering would read the status before the daemon has one

    def collect(self) -> Iterator[Metric]:
        now = self._status()
        yield from _counters(now)
        yield from _events(now)
        yield _faults(now)
        yield from _gauges(now)


def _counters(now: Status) -> Iterator[Metric]:
    for name, meaning, value in (
        ("rounds", "Rounds finished over the device's whole life.", now.round),
        ("received_bytes", "Payload of streams received (without framing and encryption).", now.bytes_in),
        ("sent_bytes", "Payload of streams sent (without framing and encryption).", now.bytes_out),
        ("relayed_bytes", "Bytes carried between other peers.", now.reach.relayed_bytes if now.reach else 0),
        (
            "dial_backs",
            "Dials to test whether another peer is reachable.",
            now.reach.num_dial_backs if now.reach else 0,
        ),
        ("trainer_restarts", "Times the trainer was started again after a crash or hang.", now.trainer.restarts),
    ):
        yield CounterMetricFamily(f"murmuration_{name}", meaning, value=value)


def _events(now: Status) -> Iterator[Metric]:
    for name, meaning in EVENTS.items():
        yield CounterMetricFamily(f"murmuration_{name}", meaning, value=now.events.get(name, 0))


def _faults(now: Status) -> Metric:
    family = CounterMetricFamily("murmuration_faults", "Protocol violations of all peers, by kind.", labels=["kind"])
    counts = dict.fromkeys((*FAULT_KINDS, "other"), 0)
    for kind, count in now.faults.items():
        counts[kind if kind in counts else "other"] += count
    for kind, count in counts.items():
        family.add_metric([kind], count)
    return family


def _reach_gauges(reach: ReachStatus | None) -> Iterator[tuple[str, str, float | None]]:
    known = reach is not None and reach.verdict != "unknown"
    for name, meaning, value in (
        ("reachable", "1: others can reach this peer directly, 0: they cannot.", reach and reach.verdict == "public"),
        ("ports_mapped", "Ports that the router forwards to this peer.", reach and len(reach.mapped)),
        ("relays_reserved", "Relays with a reservation for this peer.", reach and len(reach.relays)),
        ("relay_reservations", "Peers that can be reached through this one.", reach and reach.num_reserved_here),
        ("relay_circuits", "Connections of others that this peer relays.", reach and reach.num_circuits_here),
        ("peers_direct", "Connected peers with a direct path.", reach and reach.num_direct),
        ("peers_relayed", "Connected peers that are reached through a relay only.", reach and reach.num_relayed),
    ):
        yield name, meaning, None if reach is None or (name == "reachable" and not known) else float(value or 0)


def _weight_gauges(now: Status) -> Iterator[tuple[str, str, float | None]]:
    others = [row for row in now.weights if row.peer != now.peer]
    due, got = (sum(row.due for row in others), sum(row.got for row in others)) if others else (None, None)
    least = min((row.got / row.due for row in now.weights if row.due), default=None)
    num_left_out = sum(bool(row.left_out) for row in now.weights)
    yield "weight_due_ratio", "Weight that was due to all neighbours' models in recent mixes.", due
    yield "weight_got_ratio", "Weight that all neighbours' models got in recent mixes.", got
    yield "weight_least_ratio", "Smallest part of its expected weight that a member got in recent mixes.", least
    yield "members_left_out", "Members that got less than half of their expected weight in recent mixes.", num_left_out
    yield "rounds_without_mix", "Rounds in a row in which no model was mixed.", now.rounds_without_mix


def _gauges(now: Status) -> Iterator[Metric]:
    for name, meaning, value in (
        ("uptime_seconds", "Time since the daemon's start.", now.uptime_s),
        ("links", "Links to other members that are up.", now.num_links),
        ("dht_peers", "Peers known to serve the DHT.", now.dht_peers),
        ("neighbours", "Neighbours of this device in the swarm's graph.", now.num_neighbours),
        ("neighbours_linked", "Neighbours with an open link.", now.num_neighbours_linked),
        ("documents", "Documents in the shared state, one for each author.", now.shared.documents),
        ("keys", "Keys that users wrote to the shared state.", now.shared.keys),
        ("members", "Members that are known to be alive, this device included.", now.num_members),
        ("accuracy_local_ratio", "Accuracy, or the task's other metric, before mixing.", now.accuracy_local),
        ("accuracy_mixed_ratio", "Accuracy, or the task's other metric, after mixing.", now.accuracy_mixed),
        ("accuracy_own_ratio", "The metric after mixing, on this device's held-out data.", now.accuracy_own),
        ("loss", "Training loss of the last round.", now.loss),
        ("disagreement_ratio", "Mean of ||v_j - x|| / ||x|| over the models in the last mix.", now.disagreement),
        ("saved_age_seconds", "Age of the newest checkpoint on disk.", now.saved.age_s),
        ("trainer_resident_bytes", "Resident memory of the trainer process.", now.trainer.resident_bytes),
        *_weight_gauges(now),
        *_reach_gauges(now.reach),
    ):
        family = GaugeMetricFamily(f"murmuration_{name}", meaning)
        if value is not None:  # an unknown value has no sample, because 0 would be false
            family.add_metric([], value)
        yield family
