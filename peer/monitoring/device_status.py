"""Reports on a running daemon: its status, the list of members, and notices about problems that the owner can fix."""

import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import trio

from aggregation.contribution import median_reputations
from aggregation.features import Features
from peer.config.features import features_of
from peer.config.protocols import traits_of
from peer.config.sites import is_trusting
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.core.membership.view import MembershipCore
from peer.core.messages import PeerId, PeerRecord, PublicKey
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.influence import ABSENT, RecentWeights, WeightLossCause
from peer.core.rounds.snapshots import MixSlot
from peer.core.routing.discovery import SOURCES
from peer.core.routing.reachability import ReachStatus
from peer.evaluation.metrics import ACCURACY
from peer.identity import public_key_of
from peer.learning.gain import SiteGain
from peer.learning.held_out import HeldOutMetric
from peer.learning.pauses import TrainingPauses
from peer.learning.protocols.events import EventLearning
from peer.learning.protocols.modest import ModestLearning
from peer.learning.protocols.recent_rounds import member_name
from peer.learning.protocols.rounds import RoundLearning
from peer.learning.shell import LearningLoop
from peer.learning.trainer_supervisor import LearningProgress
from peer.monitoring.gradient_notices import note_gradients
from peer.monitoring.metrics_history import LOOK_S, Figures
from peer.monitoring.notice_texts import note_labels, notices_of_data, why_labels_are_unchecked
from peer.monitoring.outlier_notices import note_outliers
from peer.monitoring.transfer_notice import TransferNotice
from peer.monitoring.weight_notices import how_sites_count, note_protection, note_weights
from peer.net.dht.dht import Dht
from peer.net.libp2p_host import Libp2pTransport
from peer.node.device_parts import DeviceParts
from peer.node.discovery import Discovery
from peer.planning.unused import warnings_of_swarm
from peer.release import AGENT, version_in
from peer.state.held_out import sums_in
from peer.state.member_report import NAN_STEPS, gradient_scale_in, samples_in
from peer.state.schema import CONTRIBUTION_PREFIX, read
from peer.state.shared_state import SharedState
from peer.status.device import (
    CommonStatus,
    NeighbourRow,
    SavedStatus,
    SharedStatus,
    SourceStatus,
    Status,
    TrainerStatus,
    WeightRow,
)
from peer.status.history import finite
from peer.status.jobs import JobRow
from peer.status.members import PeerList, PeerRow
from peer.status.picture import SwarmGraph
from peer.status.progress import Progress, TimeLeft
from peer.status.prometheus import DaemonMetrics
from peer.status.recent_rounds import RoundRow
from peer.status.versions import VersionStatus
from peer.status.waiting import Wait, Waiting
from peer.train.client.process import ProcessExecutor
from peer.train.client.requests import Executor, GradientHealth
from peer.train.client.script_executor import ScriptExecutor
from peer.train.team.task_files import consent_needed

MAX_VERSIONS = 8  # in the status; a limit is needed because members can claim any version
MAX_WEIGHTS = 256  # rows in the status


def peer_rows(
    membership: MembershipCore,
    state: SharedState,
    path_to: Callable[[PeerId], str | None],
    started: float,
    metric: str = ACCURACY,
    weights: Sequence[WeightRow] = (),
    changes: Mapping[PeerId, float] | None = None,
) -> PeerList:
    """Return a row for each known member: this device first, then online members, then the rest.

    `started` is the daemon's start on trio's clock. `metric` is the name of the metric that members report.
    """
    own, known = membership.own_record, membership.known()
    judges = {membership.own_id: own.author} | {peer: one.record.author for peer, one in known.items() if one.is_alive}
    worth = median_reputations({peer: _peer_scores(state, author) for peer, author in judges.items()})
    rows = [_row(state, membership.own_id, own, "here", started, "", worth)]
    for peer, member in known.items():
        if member.is_alive:
            standing = "suspected" if membership.is_suspected(peer) else "alive"
        else:
            standing = "left" if member.record.has_left else "lost"
        rows.append(_row(state, peer, member.record, standing, member.since, path_to(peer) or "", worth))
    weighed = {one.peer: {"weight_due": one.due, "weight_got": one.got} for one in weights}
    rows = [msgspec.structs.replace(row, **weighed.get(row.peer, {})) for row in rows]
    rows = [msgspec.structs.replace(row, change=(changes or {}).get(PeerId(row.peer))) for row in rows]
    order = ("here", "alive", "suspected", "lost", "left")
    return PeerList(
        peers=tuple(sorted(rows, key=lambda row: (order.index(row.state), row.name, row.peer))), metric=metric
    )


def _peer_scores(state: SharedState, author: PublicKey) -> dict[str, float]:
    """Return the scores that a member gives to others. Scores outside of 0 to 1 are ignored."""
    return {
        key.removeprefix(CONTRIBUTION_PREFIX): standing
        for (root, key), text in state.documents.entries(author).items()
        if root == "bench"
        and key.startswith(CONTRIBUTION_PREFIX)
        and 0.0 <= (standing := read(root, key, text).value) <= 1.0
    }


def _row(
    state: SharedState,
    peer: PeerId,
    record: PeerRecord,
    standing: Any,
    since: float,
    path: str,
    worth: Mapping[str, float],
) -> PeerRow:
    entries = state.documents.entries(record.author)

    def published(root: str, key: str) -> Any:
        text = entries.get((root, key))
        return None if text is None else read(root, key, text)

    accuracy, loss = published("bench", "accuracy"), published("bench", "loss")
    held_out = sums_in(entries)
    figure = None if held_out is None else held_out.value  # without a common test set
    return PeerRow(
        peer=peer,
        name=published("member", "name") or "",
        state=standing,
        since_s=time.time() - (trio.current_time() - since),
        path=path,
        address=record.addresses[0] if record.addresses else "",
        round=published("member", "active_round"),
        accuracy=accuracy.value if accuracy is not None else finite(figure),
        loss=loss.value if loss is not None else None,
        worth=worth.get(peer),
        trains=record.trains,
        relays=record.relays,
        capabilities=published("member", "capabilities") or (),
        samples=samples_in(entries) or None,
    )


class StatusReporter:
    """Builds the status on request. It only reads the daemon's parts.

    `learning` and `executor` are None in a daemon without a trainer.
    """

    def __init__(
        self,
        parts: DeviceParts,
        swarm: SwarmFile,
        *,
        learning: LearningLoop | None,
        executor: Executor | None,
        common: HeldOutMetric,
        site_gain: SiteGain | None = None,
        version: Callable[[], VersionStatus | None] = lambda: None,
        reach: Callable[[], ReachStatus] | None = None,
        discovery: Discovery | None = None,
        pauses: TrainingPauses | None = None,
        jobs: Callable[[], tuple[JobRow, ...] | None] = lambda: None,
        epsilon_left: Callable[[], float | None] = lambda: None,
        is_stopping: Callable[[], bool] = lambda: False,
    ) -> None:
        self.http = ""  # the address of the status page, once it listens
        self._peer = peer = parts.peer
        self._peer_id = parts.identity.peer_id
        self._swarm = swarm
        self._swarm_id = swarm_id(swarm).hex()
        self._gossip_steps = swarm.method.gossip_steps
        self._node = parts.node
        self._transport = parts.transport
        self._learning, self._executor = learning, executor
        self.metrics = DaemonMetrics()
        self._outliers = parts.outliers
        self._version = version
        self._jobs, self._is_stopping = jobs, is_stopping
        self._epsilon_left = epsilon_left
        self._common, self._site_gain = common, site_gain
        consent = consent_needed(peer, swarm)
        self._relay = LearningProgress(state="relay", wait=Waiting(Wait.CONSENT, consent) if consent else Waiting())
        self._reach = reach
        self._discovery = discovery
        self._notices = parts.notices
        self._transfers = TransferNotice(parts.notices)
        self._pauses = pauses
        self._dht: Dht | None = discovery.dht if discovery is not None and peer.discovery.dht else None
        self._started = trio.current_time()
        self._time_left = TimeLeft()
        self._num_mixed = 0
        self._num_by_deadline = 0
        self._num_held_back = 0
        self.metrics.watch(self.status)

    def restart(self, learning: LearningLoop | None, swarm: SwarmFile) -> None:
        """Switch to the learning loop that has started with new settings."""
        self._learning, self._swarm = learning, swarm

    def note_round(self) -> None:
        """Count the exchange that has just ended. If it was the last one of a round, also record the round's time."""
        assert self._learning is not None
        progress = self._learning.progress
        assert progress.ready is not None
        assert progress.mixed is not None
        self._num_mixed += progress.mixed.num_mixed
        self._num_held_back += not progress.mixed.heard_enough
        self._num_by_deadline += not progress.ready.met_quorum
        if progress.ready.next_gossip_step % self._gossip_steps == 0:
            self.metrics.round_seconds.observe(progress.round_s)
        self._note_outliers()
        self._note_protection()
        self._transfers.note(progress.round_time, self._swarm, self._features)
        note_labels(self._notices, progress.mixed.label_doubts, self._name)
        for slot in progress.ready.slots:
            self.metrics.mixed_age_seconds.observe(slot.age_s)

    async def watch_training(self) -> None:
        """Keep the remaining time, and the notices about members' weights and gradients, up to date until cancelled."""
        while True:
            await trio.sleep(LOOK_S)
            if self._learning is not None:
                self._time_left.note(self.progress().share_done, trio.current_time())
                outliers = self._note_outliers()
                recent = {peer: one for peer, one in self._recent().items() if peer not in outliers}
                recent = self._invalid_senders() | recent
                note_weights(self._notices, self._swarm, recent, self._rounds_without_mix, self._name)
            self._note_protection()
            note_gradients(self._notices, self._published_gradients() | {self._peer_id: self.gradients}, self._name)

    def progress(self) -> Progress:
        """Return how far this device is in its training, without a loss and a score."""
        found = Progress(
            round=self._round,
            total_rounds=self._swarm.rounds.total,
            remaining_s=None if self._progress.state == "done" else self._time_left.seconds,
        )
        script = self._executor
        if not isinstance(script, ScriptExecutor) or (position := script.position) is None:
            return found
        steps = min(script.steps, position.length or script.steps)
        epoch, total = (round(one / position.epoch_steps, 2) for one in (steps, position.length))
        return msgspec.structs.replace(found, epoch=epoch, total_epochs=total)

    def _note_protection(self) -> None:
        learning, exchange, mixed = self._learning, self._exchange, self._progress.mixed
        degree = 0 if learning is None or exchange is None else learning.sites.degree(exchange.neighbours)
        note_protection(self._notices, self._swarm, degree, 0 if mixed is None else mixed.neighbours_to_protect)

    def _note_outliers(self) -> set[PeerId]:
        """Update the notice about online members whose models change far too much, and return them."""
        is_judged = is_trusting(self._swarm.method)  # a robust rule has its own notice
        outliers = self._outliers.named(self._node.membership.learners()) if is_judged else set()
        note_outliers(self._notices, outliers, self._name, is_bounded=bool(self._features.bound))
        return outliers

    @property
    def _features(self) -> Features:
        """The features in effect, as the trainer has last reported them."""
        reported = self._progress.trained or self._progress.opened
        return (reported and reported.features) or features_of(self._swarm)

    @property
    def gradients(self) -> GradientHealth:
        """The health of this device's last local steps."""
        trained = None if self._learning is None else self._learning.progress.trained
        return GradientHealth() if trained is None else trained.gradients

    def _published_gradients(self) -> dict[PeerId, GradientHealth]:
        if (state := self._node.state) is None:
            return {}
        documents = {peer: state.documents.entries(public_key_of(peer)) for peer in self._node.membership.learners()}
        return {peer: GradientHealth(gradient_scale_in(one), NAN_STEPS in one) for peer, one in documents.items()}

    def weights(self) -> tuple[WeightRow, ...]:
        """Return the recent weights of online members, the largest due first."""
        rows = (
            WeightRow(peer=peer, due=one.due, got=one.got, left_out=one.cause.value if one.is_left_out else "")
            for peer, one in self._recent().items()
        )
        return tuple(sorted(rows, key=lambda row: (-row.due, row.peer))[:MAX_WEIGHTS])

    def graph(self) -> SwarmGraph:
        """Return the swarm's edges, and the weights of the members whose sizes are known."""
        edges = self._node.graph.edges
        if self._learning is None:
            return SwarmGraph(edges)
        sites = self._learning.sites
        due = sites.due_weights(sites.rows(), 1)
        return SwarmGraph(edges, {str(peer): weight for peer, weight in due.items()})

    @property
    def is_apart(self) -> bool:
        """Whether the local model is unlike those of the online members."""
        learning, learners = self._learning, self._node.membership.learners()
        return learning is not None and len(learners) > 1 and learning.sites.influence.is_apart(set(learners))

    def _recent(self) -> dict[PeerId, RecentWeights]:
        learners = set(self._node.membership.learners())
        if self._learning is None or len(learners) < 2:
            return {}
        recent = self._learning.sites.influence.among(learners)
        for peer, one in recent.items():
            if one.cause in ABSENT and self._node.has_sent_invalid_model(peer):  # its link was closed on purpose
                recent[peer] = one._replace(cause=WeightLossCause.INVALID)
        return recent

    def _invalid_senders(self) -> dict[PeerId, RecentWeights]:
        """Return the online members whose models were invalid. They may have had no turn in any mix."""
        invalid = filter(self._node.has_sent_invalid_model, self._node.membership.learners())
        return dict.fromkeys(invalid, RecentWeights(0.0, 0.0, WeightLossCause.INVALID, is_left_out=True))

    @property
    def _rounds_without_mix(self) -> int:
        if self._learning is None or len(self._node.membership.learners()) < 2:
            return 0
        return self._learning.sites.influence.rounds_without_mix

    @property
    def metric(self) -> str:
        """The name of the task's metric."""
        return self._progress.metric

    def _name(self, peer: PeerId) -> str:
        return member_name(self._node, peer)

    @property
    def _progress(self) -> LearningProgress:
        if self._learning is not None:
            return self._learning.progress
        if not (self._swarm.jobs and self._peer.train.enabled):
            return self._relay
        if self._is_stopping():
            return LearningProgress(state="stopping")
        if any(job.trains_here for job in self._jobs() or ()):
            return LearningProgress(state="training")
        return LearningProgress(state="waiting", wait=Waiting(Wait.JOB))

    @property
    def _held_back(self) -> Waiting:
        return self._pauses.wait if self._pauses is not None and self._progress.state != "stopping" else Waiting()

    @property
    def _saved_round(self) -> int | None:
        saved = self._progress.saved_round
        return None if saved is None else saved // self._gossip_steps

    @property
    def _round(self) -> int:
        return (self._learning.round if self._learning is not None else 0) or self._saved_round or 0

    def figures(self) -> Figures:
        """Return the part of the status that describes the training."""
        progress = self._progress
        opened, trained = progress.opened, progress.trained
        return Figures(
            state="waiting" if self._held_back else progress.state,
            round=self._round,
            metric=progress.metric,
            accuracy_local=None if trained is None or trained.repeats_accuracy else trained.accuracy,
            accuracy_mixed=self._accuracy_mixed(progress),
            has_common_test=opened is None or opened.has_common_test,
            common=None if self._common.num_apart or self.is_apart else self._common.newest,
            loss=trained.loss if trained is not None else None,
            learning_rate=trained.learning_rate if trained is not None else None,
            disagreement=progress.mixed.disagreement if progress.mixed is not None else None,
            samples=opened.data.samples if opened is not None and opened.data is not None else None,
            num_members=len(self._node.membership.members()),
            bytes_in=self._transport.traffic.bytes_in,
            bytes_out=self._transport.traffic.bytes_out,
            trainer_pid=self._executor.pid if isinstance(self._executor, ProcessExecutor) else None,
        )

    def status(self) -> Status:
        now = trio.current_time()
        node, progress, figures = self._node, self._progress, self.figures()
        held_back, place = self._held_back, self.progress()
        wait = held_back or progress.wait
        neighbours = self._neighbours(now, progress)
        mixed_ages = [slot.age_s for slot in progress.ready.slots] if progress.ready is not None else []
        site_gain = None if self._site_gain is None else self._site_gain.newest
        members_apart = max(self._common.num_apart, self.is_apart)
        return Status(
            peer=self._peer_id,
            name=self._peer.identity.name,
            swarm=self._swarm.name,
            swarm_id=self._swarm_id,
            agent=AGENT,
            pid=os.getpid(),
            uptime_s=now - self._started,
            state=figures.state,
            waiting_for=wait.sentence,
            wait_reason=wait.reason.value,
            wait_detail=wait.detail,
            held_back=bool(held_back),
            not_judged=self._pauses.unknown if self._pauses is not None else (),
            round=figures.round,
            total_rounds=place.total_rounds,
            epoch=place.epoch,
            total_epochs=place.total_epochs,
            remaining_s=place.remaining_s,
            metric=figures.metric,
            accuracy_local=progress.trained.accuracy if progress.trained is not None else None,
            accuracy_mixed=figures.accuracy_mixed,
            measured_round=self._learning.measured_round if isinstance(self._learning, ModestLearning) else None,
            is_mixed=self._num_mixed > 0 or (progress.mixed is not None and progress.mixed.num_mixed > 0),
            accuracy_own=progress.own_accuracy.value if progress.own_accuracy is not None else None,
            ranked=progress.own_accuracy.ranked if progress.own_accuracy is not None else None,
            has_common_test=figures.has_common_test,
            common=figures.common and self._common_with_age(),
            gain=None if members_apart else self._common.gain or site_gain,
            members_apart=int(members_apart),
            sites_count=how_sites_count(self._swarm),
            turned_off=() if self._learning is None else tuple(warnings_of_swarm(self._swarm, self._features)),
            features=() if progress.opened is None else tuple(self._features.asked()),
            weights=self.weights(),
            rounds_without_mix=self._rounds_without_mix,
            round_time=progress.round_time,
            why_not_common=self._common.disclosure.why_hidden,
            loss=figures.loss,
            learning_rate=figures.learning_rate,
            data=progress.opened.data if progress.opened is not None else None,
            disagreement=figures.disagreement,
            num_neighbours_linked=sum(row.linked for row in neighbours),
            num_neighbours=len(neighbours),
            num_links=len(node.links.peers()),
            num_members=figures.num_members,
            neighbours=neighbours,
            has_samples=not traits_of(self._swarm.protocol.name).all_members_train,
            recent_rounds=self._recent_rounds(),
            bytes_in=figures.bytes_in,
            bytes_out=figures.bytes_out,
            mixed_age_mean_s=sum(mixed_ages) / len(mixed_ages) if mixed_ages else None,
            mixed_age_max_s=max(mixed_ages, default=None),
            trainer=self._trainer(progress),
            saved=SavedStatus(
                round=self._saved_round,
                age_s=now - progress.saved_at if progress.saved_at is not None else None,
                error=progress.save_error,
            ),
            events=self._events(),
            faults=dict(self._faults()),
            versions=self._versions(),
            addresses=tuple(self._transport.addresses()),
            reach=self._reach() if self._reach is not None else None,
            dht_mode=self._dht.mode if self._dht is not None else "",
            dht_peers=len(self._dht.table) if self._dht is not None else None,
            shared=self._shared(),
            discovery=self._sources(),
            clock_behind_s=self._clock_behind_s(),
            privacy=(progress.trained or progress.opened).privacy if progress.opened is not None else None,
            labels_unchecked=why_labels_are_unchecked(self._swarm),
            notices=(*self._notices.all(), *notices_of_data(progress)),
            version=self._version(),
            jobs=self._jobs(),
            epsilon_left=self._epsilon_left(),
            is_job=self._peer.jobs.site is not None,
            http=self.http,
        )

    def _common_with_age(self) -> CommonStatus | None:
        """Return the figure of all members. It may be old, because they publish their sums about once a minute."""
        common, state = self._common.with_ranking(), self._node.state
        if common is None or state is None:
            return common
        key = ("member", "active_round")
        documents = (state.documents.entries(public_key_of(peer)) for peer in self._node.membership.learners())
        rounds = (read(*key, one[key]) for one in documents if key in one and sums_in(one) is not None)
        return msgspec.structs.replace(common, oldest_round=min(rounds, default=None))

    def _recent_rounds(self) -> tuple[RoundRow, ...]:
        learning = self._learning
        return learning.recent.rows() if isinstance(learning, RoundLearning | EventLearning | ModestLearning) else ()

    def _accuracy_mixed(self, progress: LearningProgress) -> float | None:
        """Return the model's accuracy after the last exchange."""
        if progress.mixed is not None:
            return progress.mixed.accuracy
        if not isinstance(self._learning, RoundLearning):  # steps and exchanges all change one model
            return progress.accuracy
        opened = progress.opened
        return opened.accuracy if opened is not None and opened.round > 0 else None

    @property
    def _exchange(self) -> ExchangeCore | None:
        """The exchange's state machine, if the swarm learns in rounds."""
        exchange = self._learning.exchange if isinstance(self._learning, RoundLearning) else None
        return exchange.core if exchange is not None else None

    def _neighbours(self, now: float, progress: LearningProgress) -> tuple[NeighbourRow, ...]:
        exchange = self._exchange
        if exchange is None:
            return self._partners(now)
        linked, awaited = set(exchange.linked_neighbours()), exchange.awaited(now)
        slots: dict[PeerId, MixSlot] = {s.peer: s for s in progress.ready.slots} if progress.ready is not None else {}
        rows = []
        for peer in exchange.neighbours:
            entry = exchange.newest_of(peer)
            round = entry.manifest.round // self._gossip_steps if entry is not None else None
            rows.append(
                NeighbourRow(
                    peer=peer,
                    linked=peer in linked,
                    path=self._transport.path(peer) or "",
                    round=round,
                    lag_rounds=exchange.round - round if round is not None else None,
                    age_s=now - entry.offered_at if entry is not None else None,
                    mixed_last=peer in slots,
                    awaited=peer in awaited,
                )
            )
        return tuple(rows)

    def _partners(self, now: float) -> tuple[NeighbourRow, ...]:
        """Return the neighbours of a device that rests, or whose protocol has no common rounds.

        `age_s` is the time since the last exchange of such a protocol.
        """
        learning = self._learning
        if not isinstance(learning, EventLearning | RoundLearning) or self._peer_id not in self._node.graph:
            return ()
        partners = (
            learning.recent.members(learning.round - 1, learning.role) if isinstance(learning, EventLearning) else ()
        )
        rows = []
        for peer in self._node.graph.neighbours(self._peer_id):
            met = learning.last_met.get(peer) if isinstance(learning, EventLearning) else None
            path = self._transport.path(peer) or ""
            age_s = now - met if met is not None else None
            linked = self._node.links.is_linked(peer)
            rows.append(NeighbourRow(peer=peer, linked=linked, path=path, age_s=age_s, mixed_last=peer in partners))
        return tuple(rows)

    def _shared(self) -> SharedStatus:
        state = self._node.state
        if state is None:
            return SharedStatus()
        online = map(public_key_of, self._node.membership.members())
        return SharedStatus(
            documents=len(list(state.documents.authors())),
            keys=len(state.values.all()),
            own_entries=len(state.own_entries),
            is_banned=public_key_of(self._peer_id) in state.liars(),
            refused_by=dict(Counter(self._node.links.refused_by.values())),
            is_founder=public_key_of(self._peer_id) in state.retention.founders,
            is_founder_online=not state.retention.founders or not state.retention.founders.isdisjoint(online),
        )

    def _sources(self) -> dict[str, SourceStatus]:
        candidates = self._node.links.candidates
        named = candidates.num_named()
        return {
            source: SourceStatus(num_named=named[source], num_linked=candidates.num_linked[source])
            for source in SOURCES
        }

    def _clock_behind_s(self) -> float | None:
        """Return how far this clock is behind the members' clocks: 0 within a minute, None without a link."""
        state = self._node.state
        if state is None or not self._node.links.peers():
            return None
        fault = state.clock.fault()
        return -fault.ahead_ms / 1000 if fault is not None else 0.0

    def _versions(self) -> dict[str, int]:
        """Return the number of linked members for each of the most common versions."""
        if not isinstance(self._transport, Libp2pTransport):
            return {}
        agents = (self._transport.agent_of(peer) for peer in self._node.links.peers())
        return dict(Counter(version for agent in agents if (version := version_in(agent))).most_common(MAX_VERSIONS))

    def _trainer(self, progress: LearningProgress) -> TrainerStatus:
        executor = self._executor
        if executor is None:
            return TrainerStatus()
        device = progress.opened.device if progress.opened is not None else ""
        if not isinstance(executor, ProcessExecutor):
            return TrainerStatus(
                state="ready", device=device, last_error=progress.last_error, last_cause=progress.last_cause
            )
        beat = executor.progress
        is_in_steps = beat is not None and beat.stage == "training" and progress.state == "training"
        steps_done, steps_planned = (beat.done, beat.total) if beat and is_in_steps else (0, 0)
        return TrainerStatus(
            state="backoff" if progress.wait.reason is Wait.TRAINER_RESTART else executor.state,
            pid=executor.pid,
            device=device,
            restarts=max(0, executor.num_starts - 1),
            failures=progress.num_failures,
            last_error=progress.last_error,
            last_cause=progress.last_cause,
            resident_bytes=executor.resident_bytes(),
            steps_done=steps_done,
            steps_planned=steps_planned,
        )

    def _faults(self) -> Counter[str]:
        node = self._node
        counts = node.faults.counts + node.server.faults + node.links.faults + self._transport.faults
        return counts + self._discovery.faults if self._discovery is not None else counts

    def _events(self) -> dict[str, int]:
        counters: Counter[str] = Counter(self._node.membership.counters)
        if self._learning is not None:
            counters += self._learning.counters
        if self._node.state is not None:
            counters.update(self._node.state.events())
        counters["models_mixed"] += self._num_mixed
        counters["rounds_deadline"] += self._num_by_deadline
        counters["mixings_refused"] += self._num_held_back
        return dict(counters)
