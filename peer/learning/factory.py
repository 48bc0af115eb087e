"""Builds the learning loop of a daemon for the protocol in its swarm file."""

import dataclasses
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import get_args

import msgspec
import trio

from peer.config.components import SCRIPT_TASK, codec_name, has_flower_app, is_script
from peer.config.disclosure import Disclosure
from peer.config.features import features_of, hops_of, pace_of, waits_for_sites
from peer.config.peer_file import store_for
from peer.config.protocols import Modest, Pairs, Pushes, Rounds, mixes_in_step, protocols, traits_of
from peer.config.sites import has_one_mean, is_trusting, site_rule
from peer.config.swarm_file import SwarmFile
from peer.config.traits import traits_in
from peer.core.merge.group import GroupConfig
from peer.core.merge.messages import GroupMessage
from peer.core.messages import Manifest, PeerId
from peer.core.modest.protocol import ModestCore
from peer.core.pairs.protocol import MAX_LIVES, PairCore
from peer.core.progress import ProgressMonitor
from peer.core.push_sum import PushSumCore, ShareBudget
from peer.core.rounds.early_stopping import PlateauBackoff, PlateauDetector
from peer.core.rounds.exchange import ExchangeCore
from peer.core.rounds.hops import HopCore
from peer.core.rounds.influence import Influence
from peer.core.rounds.partners import EdgeClocks
from peer.core.rounds.snapshots import ExchangeConfig
from peer.core.run.closing import ClosingRounds
from peer.core.sources import Source
from peer.core.step_throttle import StepThrottle
from peer.core.timers import Backoff, UnitTime
from peer.errors import ConfigError
from peer.identity import is_authentic, peer_id_of, signed
from peer.learning.parts.deltas import ChangeFiles
from peer.learning.parts.endings import FinalModel, Freeze, GroupMerge, SecretMerge
from peer.learning.parts.flower_app import AppEnding, AppServer, AppTurn
from peer.learning.parts.newest_model import Adoption, NewestModel
from peer.learning.parts.overlap import Overlap
from peer.learning.parts.pace import PacedExchange, PacedHops, Pacer
from peer.learning.parts.partners import PartnerExchange
from peer.learning.parts.pause import RoundPause
from peer.learning.parts.rate_drift import RateDrift
from peer.learning.parts.records import RoundLog, WeightRecord
from peer.learning.parts.roll_call import RollCall
from peer.learning.parts.scores import ScoreSharing
from peer.learning.parts.script_gate import ScriptGate
from peer.learning.parts.script_rates import ScriptRates
from peer.learning.parts.stream import StreamExchange
from peer.learning.protocols.events import MIN_EXCHANGES, EventSettings, PairRecord, PushRecord
from peer.learning.protocols.hop_exchange import HopExchange
from peer.learning.protocols.merge import GroupMergeShell
from peer.learning.protocols.modest import ModestLearning
from peer.learning.protocols.pairs import GraphFit, PairLearning
from peer.learning.protocols.pushes import PushLearning
from peer.learning.protocols.round_exchange import RoundExchange
from peer.learning.protocols.round_partners import RoundPartners, kept_snapshots
from peer.learning.protocols.round_parts import Ending, Gather, Observer, RoundParts
from peer.learning.protocols.rounds import RoundLearning, RoundOptions
from peer.learning.protocols.secret_merge import MaskedTransfers, SecretMergeOptions, SecretMergeShell, masked_bytes
from peer.learning.protocols.snapshot_files import SnapshotWriter, WholeFiles, file_of
from peer.learning.protocols.transfers import ModelTransfers
from peer.learning.shell import LearningLoop
from peer.learning.sites import Sites
from peer.learning.trainer_setup import grows_store, note_secret_mean
from peer.learning.trainer_supervisor import TrainerSupervisor
from peer.node.device_parts import DeviceParts
from peer.store.address_book import ADDRESS_BOOK_FILE
from peer.store.content import Describe
from peer.store.content_index import LAST_EXCHANGE
from peer.store.dag import Root, sign_root
from peer.store.incarnation import SEQ_PER_INCARNATION
from peer.store.snapshots import committed
from peer.store.tensor_file import snapshot_size
from peer.train.client.event_requests import KeepExchanges
from peer.train.client.requests import Executor, SnapshotWritten, TrainerOpened
from peer.train.client.script_executor import ScriptExecutor
from peer.train.script_settings import size_limit, with_hops_for
from topology.families.hops import HopPlan, Hops
from topology.samplers import registry as samplers
from topology.traits import Trait

FIRST_UNIT_S = 1.0  # assumed duration of a round of local steps, until the first is measured


def patience_of(swarm: SwarmFile) -> int:
    """Return the rounds without progress that lead to a version, or 0 if something else ends the training."""
    if not swarm.rounds.versions or swarm.rounds.total or swarm.task.name == SCRIPT_TASK:
        return 0
    return swarm.rounds.version_patience


def round_monitor(swarm: SwarmFile, common: PlateauDetector, *, is_secret: bool) -> ProgressMonitor:
    """Return the monitor for the protocol `rounds`. `common` is the progress of the whole swarm."""
    rounds = swarm.rounds
    is_script = swarm.task.name == SCRIPT_TASK  # or a Flower app
    if is_script or is_secret or not rounds.patience:
        return ProgressMonitor(patience_of(swarm), keeps_rate=is_script)
    backoff = PlateauBackoff(
        patience=rounds.patience,
        interval_s=rounds.interval_s,
        max_s=rounds.rest_max_s,
        common=common,
        is_private=not Disclosure.for_swarm(swarm).data_may_steer,
    )
    return ProgressMonitor(patience_of(swarm), backoff)


def _largest_file(opened: TrainerOpened) -> int:
    """Return the bytes of a snapshot or a version, whichever is larger."""
    return max(opened.model_bytes, snapshot_size(opened.width))


class LearningFactory:
    """Builds learning loops for the settings in `swarm`. `founded_rounds` is `rounds.total` of the first settings.

    `common` is the progress of the whole swarm. `on_round()` is called after each gossip step. Raises `ConfigError`
    if a newer version has trained in this folder, because the trainer would fail repeatedly.
    """

    def __init__(
        self,
        parts: DeviceParts,
        swarm: SwarmFile,
        executor: Executor,
        *,
        founded_rounds: int,
        common: PlateauDetector,
        on_round: Callable[[], None],
    ) -> None:
        self._peer = peer = parts.peer
        self._parts = parts
        self._identity = parts.identity
        self._node = parts.node
        self._content = parts.content
        self._incarnation = parts.incarnation
        self._notices = parts.notices
        self._rng = parts.rng
        self._swarm = swarm
        self._executor = executor
        self._founded_rounds = founded_rounds
        self._common = common
        self._on_round = on_round
        self._model: TrainerOpened | None = None
        self._restart = Backoff(peer.train.restart_backoff_s, peer.train.restart_backoff_max_s)
        self._num_published = 0
        self._sites = self._make_sites()
        committed(peer.store.folder / "snapshots")
        self._show_quarantined()

    @property
    def _opened(self) -> TrainerOpened:
        assert self._model is not None, "no trainer has described its model yet"
        return self._model

    def learning(self, *, has_more_rounds: bool = False) -> LearningLoop:
        """Return the loop of the swarm's protocol. `has_more_rounds`: rounds were added after the last one."""
        spec = self._swarm.protocol
        match protocols.build(spec.name, spec.params):
            case Modest() as protocol:
                return self._modest(protocol, has_more_rounds=has_more_rounds)
            case Pairs() as protocol:
                return self._pairs(protocol)
            case Pushes() as protocol:
                return self._pushes(protocol)
            case protocol:
                return self._rounds(protocol)

    def _make_sites(self) -> Sites:
        swarm, own_id = self._swarm, self._identity.peer_id
        by_exchanges = Influence(own_id, least=MIN_EXCHANGES, kept=2 * MIN_EXCHANGES)
        return Sites(
            self._node,
            site_rule(swarm),
            is_hidden=not Disclosure.for_swarm(swarm).allows(Source.SIZE),
            all_report=swarm.method.site_weights != "off",
            has_one_mean=has_one_mean(swarm),
            influence=by_exchanges if traits_of(swarm.protocol.name).is_asynchronous else None,
        )

    def _modest(self, protocol: Modest, *, has_more_rounds: bool) -> ModestLearning:
        node, swarm = self._node, self._swarm
        config = dataclasses.replace(
            protocol.core, total_rounds=swarm.rounds.total, max_members=swarm.limits.max_members
        )

        def make_core() -> ModestCore:
            return ModestCore(
                config,
                self._identity.peer_id,
                rng=self._rng,
                now=trio.current_time(),
                first_idx=self._incarnation.number * SEQ_PER_INCARNATION,
                admits=node.membership.is_alive,
                ranks_results=not swarm.rounds.versions,  # a version merges the results of all parts
            )

        return ModestLearning(
            node,
            self._executor,
            make_core=make_core,
            make_transfers=self._transfers,
            describe=self._describe,
            rounds=swarm.rounds,
            has_more_rounds=has_more_rounds,
            result_record=None if swarm.rounds.versions else self._peer.store.folder / "result",
            monitor=ProgressMonitor(patience_of(swarm)),
            sites=self._sites,
            restart=self._restart,
            rng=self._rng,
        )

    def _pairs(self, protocol: Pairs) -> PairLearning:
        node, swarm = self._node, self._swarm
        now = trio.current_time()
        meetings = EdgeClocks(
            self._identity.peer_id, rate=protocol.config.rate, seed=swarm.seed, time=UnitTime(now, FIRST_UNIT_S)
        )
        pace = StepThrottle(
            self._identity.peer_id,
            seed=swarm.seed,
            time=meetings.time,
            is_needed=Trait.PACED in traits_in(swarm.method, "algorithm"),
        )
        fit = GraphFit(
            node,
            meetings,
            pace,
            swarm.method,
            rate=protocol.config.rate,
            has_optimal_rates=protocol.config.rates == "optimal",
        )

        def make_core(written: PairRecord) -> PairCore:
            config = protocol.core(swarm.method)
            life = min(self._incarnation.number, MAX_LIVES - 1)
            return PairCore(config, self._identity.peer_id, life=life, rng=self._rng, now=now, journal=written.journal)

        return PairLearning(
            node,
            self._executor,
            self._event_terms("exchanges", meets_evenly=protocol.config.rates == "uniform"),
            make_core=make_core,
            make_transfers=self._transfers,
            meetings=meetings,
            pace=pace,
            fit=fit,
        )

    def _pushes(self, protocol: Pushes) -> PushLearning:
        node, swarm, own_id = self._node, self._swarm, self._identity.peer_id
        now, partners = trio.current_time(), self._partners()

        def make_core(written: PushRecord) -> PushSumCore:
            return PushSumCore(protocol.core(), rng=self._rng, now=trio.current_time(), journal=written.journal)

        def make_budget(written: PushRecord) -> ShareBudget:
            config = protocol.config
            is_paced = config.is_paced and partners is None  # a sampler paces the shares itself
            return ShareBudget(own_id, seed=swarm.seed, count=config.count, is_paced=is_paced, credit=written.credit)

        return PushLearning(
            node,
            self._executor,
            self._event_terms("shares", meets_evenly=partners is None),
            make_core=make_core,
            make_budget=make_budget,
            make_transfers=self._transfers,
            time=UnitTime(now, FIRST_UNIT_S),
            partners=partners,
        )

    def _event_terms(self, record: str, *, meets_evenly: bool) -> EventSettings:
        return EventSettings(
            self._peer.store.folder / record,
            rounds=self._swarm.rounds,
            restart=self._restart,
            rng=self._rng,
            sites=self._sites,
            meets_evenly=meets_evenly,
            patience=patience_of(self._swarm),
            has_lockstep=Disclosure.for_swarm(self._swarm).allows(Source.SIZE),
        )

    def _transfers(self, supervisor: TrainerSupervisor, opened: TrainerOpened) -> ModelTransfers:
        self._check_model(opened)
        return ModelTransfers(self._node, supervisor, size_bytes=opened.model_bytes, rng=self._rng)

    def _rounds(self, protocol: Rounds) -> RoundLearning:
        swarm = self._swarm
        supervisor = TrainerSupervisor(self._executor, restart=self._restart, rng=self._rng)
        writer = SnapshotWriter(self._node, supervisor, self._describe, partial(self._sign_snapshot, supervisor))
        monitor = round_monitor(swarm, self._common, is_secret=protocol.config.secret)
        partners = self._partners()
        scores = self._score_sharing(supervisor)
        final = FinalModel(supervisor, writer)
        is_lone_script = swarm.task.name == SCRIPT_TASK and swarm.rounds.start_members == 1  # it expects no other site
        options = RoundOptions(
            start_members=swarm.rounds.start_members,
            is_private=not (Disclosure.for_swarm(swarm).data_may_steer or is_lone_script),
            expects_others=self._expects_others(),
        )
        return RoundLearning(
            self._node,
            supervisor,
            writer,
            partial(self._exchange, protocol, supervisor, partners, scores),
            self._round_parts(protocol, final, monitor, scores, has_partners=partners is not None),
            options,
            monitor=monitor,
            sites=self._sites,
        )

    def _score_sharing(self, supervisor: TrainerSupervisor) -> ScoreSharing | None:
        script, may_share = self._executor, Disclosure.for_swarm(self._swarm).allows(Source.HELD_OUT_SCORE)
        if not (isinstance(script, ScriptExecutor) and may_share):
            return None
        return ScoreSharing(script, supervisor.progress, is_trusting=is_trusting(self._swarm.method))

    def _round_parts(
        self,
        protocol: Rounds,
        final: FinalModel,
        monitor: ProgressMonitor,
        scores: ScoreSharing | None,
        *,
        has_partners: bool,
    ) -> RoundParts:
        swarm = self._swarm
        config = protocol.config
        supervisor = final.supervisor
        app = AppServer(self._parts, swarm, supervisor) if has_flower_app(swarm) else None
        on_saved = partial(note_secret_mean, self._peer.store.folder, swarm) if config.secret else None
        adoption = Adoption(self._node, supervisor, swarm.method.gossip_steps, on_saved)
        pause = RoundPause(self._node, supervisor, swarm.rounds.interval_s, monitor)
        closing = ClosingRounds(
            needs_last_round=config.group,
            has_partners=has_partners,
            sees_all_steps=bool(swarm.method.pairs_from and features_of(swarm).changes),
        )
        gate = ScriptGate(pause, supervisor, closing, lambda: app is not None and app.needs_no_more_mixing())
        weights = WeightRecord(supervisor.progress, gate.has_ended_early)
        log = RoundLog(supervisor.progress, self._on_round)
        observers: list[Observer | None] = [weights, scores, app, pause, gate, log]
        gather: Gather = Overlap(supervisor, needs_pieces=not config.overlap).gather
        if waits_for_sites(swarm):
            gather = partial(gate.gather, gather)
        if remembers_sites(swarm):
            gather = ScriptRates(gather, supervisor.progress).gather
            observers.append(RateDrift())
        starts_from_newest = self._peer.swarm.start_from == "newest"
        return RoundParts(
            beginning=NewestModel(supervisor, self._content.newest, adoption) if starts_from_newest else None,
            gate=gate if app is None else AppTurn(gate, app),
            gather=RollCall(gather, supervisor.progress).gather,
            observers=[observer for observer in observers if observer is not None],
            ending=self._ending(protocol, final, adoption, app),
        )

    def _ending(self, protocol: Rounds, final: FinalModel, adoption: Adoption, app: AppServer | None) -> Ending:
        if not protocol.config.group:
            return final if app is None else AppEnding(final, app)
        group = GroupMerge(final, partial(self._merge, protocol), adoption, self._swarm.rounds.start_members)
        return SecretMerge(final, group) if protocol.config.secret else group

    async def _exchange(
        self,
        protocol: Rounds,
        supervisor: TrainerSupervisor,
        partners: RoundPartners | None,
        scores: ScoreSharing | None,
        opened: TrainerOpened,
    ) -> RoundExchange:
        node = self._node
        sized = with_hops_for(self._swarm, opened.width)
        hops, pace = hops_of(sized), pace_of(sized)
        pacer = None if pace is None else Pacer(node, pace)
        core = self._core(protocol, opened, pacer, has_hops=hops is not None)
        files = WholeFiles(node, supervisor)
        if isinstance(core, HopCore) and self._swarm.method.changes:
            files = ChangeFiles(node, supervisor, core)
        exchange: RoundExchange
        if isinstance(core, HopCore) and pacer is not None:
            exchange = PacedHops(node, core, self._sites, files, partial(self._plan_hops, hops), pacer)
        elif isinstance(core, HopCore):
            exchange = HopExchange(node, core, self._sites, files, partial(self._plan_hops, hops, {}))
        elif pacer is not None:
            exchange = PacedExchange(node, core, self._sites, files, pacer)
        elif opened.initial:
            await supervisor.retry_until_done(KeepExchanges(()))  # removes the copies from before a restart
            exchange = StreamExchange(node, core, self._sites, supervisor, opened.initial)
        elif partners is not None:
            exchange = PartnerExchange(node, core, self._sites, supervisor, partners)
        else:
            exchange = RoundExchange(node, core, self._sites, files)
        exchange.side_messages = get_args(GroupMessage)  # they may arrive before the local merge has begun
        if scores is not None:
            scores.attach(exchange, opened)
        return exchange

    def _plan_hops(self, hops: Hops | None, hosts: Mapping[PeerId, PeerId]) -> HopPlan[PeerId]:
        assert hops is not None
        return hops.plan(self._node.learners(), self._swarm.seed, self._identity.peer_id, hosts)

    def _expects_others(self) -> bool:
        """Return whether this device has met a member, or was given the address of one."""
        has_met = bool(self._node.membership.known()) or (self._peer.store.folder / ADDRESS_BOOK_FILE).exists()
        return has_met or bool(self._peer.swarm.bootstrap)

    def _partners(self) -> RoundPartners | None:
        spec = self._swarm.sampler
        sampler = samplers.build(spec.name, spec.params)
        return RoundPartners(self._node, sampler, self._swarm.seed) if sampler.changes else None

    def _merge(
        self, protocol: Rounds, supervisor: TrainerSupervisor, opened: TrainerOpened, freeze: Freeze
    ) -> GroupMergeShell | SecretMergeShell:
        node, rounds, folder = self._node, self._swarm.rounds, self._peer.store.folder
        if protocol.config.secret:
            return SecretMergeShell(
                node,
                MaskedTransfers(
                    node, supervisor, size_bytes=masked_bytes(opened.width), rng=self._rng, purpose=LAST_EXCHANGE
                ),
                supervisor,
                self._executor,
                self._identity,
                SecretMergeOptions(opened.width, rounds.total, rounds.start_members, rounds.deadline_s),
                folder=folder,
                rng=self._rng,
                on_read=self._show_quarantined,
                notify=partial(self._notices.say, "last exchange"),
            )
        transfers = ModelTransfers(
            node, supervisor, size_bytes=opened.model_bytes, rng=self._rng, purpose=LAST_EXCHANGE
        )
        return GroupMergeShell(
            node,
            transfers,
            partial(freeze, transfers),
            record=folder / "last-exchange",
            rng=self._rng,
            epoch=0 if rounds.total == self._founded_rounds else rounds.total,
            rows=self._sites.newest.rows,
            config=GroupConfig(patience_s=rounds.deadline_s),
            on_read=self._show_quarantined,
        )

    def _show_quarantined(self) -> None:
        """Show the operator the damaged files that were found since the last call."""
        self._notices.find_quarantined(self._peer.store.folder)

    def _check_model(self, opened: TrainerOpened) -> None:
        """Remember the trainer's description of the model. Raises `ConfigError` if it is too large to be fetched."""
        self._show_quarantined()
        size_bytes = _largest_file(opened)
        limit_bytes = size_limit(self._swarm, size_bytes)
        if grows_store(self._peer, self._swarm):
            self._node.store.grow_to(store_for(limit_bytes).content_bytes)
        if size_bytes > limit_bytes:
            raise ConfigError(
                f"{self._peer.swarm.file}: limits.model_max_bytes is {self._swarm.limits.model_max_bytes}, "
                f"but a snapshot of this task has {size_bytes} bytes"
            )
        self._model = opened

    def _core(self, protocol: Rounds, opened: TrainerOpened, pacer: Pacer | None, *, has_hops: bool) -> ExchangeCore:
        self._check_model(opened)
        rounds, timing = self._swarm.rounds, self._peer.net.timing
        meter = None if pacer is None else pacer.meter
        with_hops = partial(HopCore, site=lambda: self._sites.newest, rows=self._sites.rows, meter=meter)
        new_core = with_hops if has_hops else ExchangeCore
        return new_core(
            ExchangeConfig(
                self._node.membership.config.swarm,
                opened.space,
                max_model_bytes=size_limit(self._swarm, _largest_file(opened)),
                codec=codec_name(self._swarm.method),
                total_rounds=rounds.total,
                gossip_steps=self._swarm.method.gossip_steps,
                exchanges=protocol.schedule.exchanges,
                merge_steps=protocol.config.merge,
                quorum=rounds.quorum,
                counts_rows=bool(features_of(self._swarm).rows),
                deadline_s=rounds.deadline_s,
                max_wait_s=rounds.max_wait_s,
                max_age_rounds=rounds.max_age_rounds,
                weighs_sides=True,
                is_robust=not is_trusting(self._swarm.method),
                in_step=mixes_in_step(self._swarm.method),
                request_timeout_s=timing.request_timeout_s + timing.stall_s,
                fetch_retry=Backoff(timing.dial_backoff_s, timing.dial_backoff_max_s),
                kept_snapshots=kept_snapshots(self._swarm.sampler),
                whole_bytes=2 * opened.width if opened.num_pieces > 1 else 0,
            ),
            first_gossip_step=opened.round,
            is_authentic=lambda manifest, sender: peer_id_of(manifest.author) == sender and is_authentic(manifest),
            rng=self._rng,
            lead=self._sites.lead,
            members=self._sites.others,
        )

    def _describe(self, trained: SnapshotWritten, gossip_step: int) -> Describe:
        """Return the function that fills in and signs a snapshot's root block."""
        round = gossip_step // self._swarm.method.gossip_steps

        def describe(outline: Root) -> Root:
            root = msgspec.structs.replace(
                outline,
                kind="snapshot",
                name=f"{self._swarm.name}, round {round}"[:200],
                swarm=self._node.membership.config.swarm,
                space=self._opened.space,
                round=round,
                steps=trained.steps,
            )
            return sign_root(self._identity, root)

        return describe

    def _sign_snapshot(
        self, supervisor: TrainerSupervisor, trained: SnapshotWritten, gossip_step: int, degree: int
    ) -> Manifest:
        samples = (supervisor.progress.opened or self._opened).samples
        self._num_published += 1
        if self._opened.is_whole:
            round = gossip_step // self._swarm.method.gossip_steps
            file = partial(file_of, trained, supervisor.executor)
            self._content.point_to(file, self._describe(trained, gossip_step), round)
        manifest = Manifest(
            swarm=self._node.membership.config.swarm,
            space=self._opened.space,
            author=self._identity.public_key,
            seq=self._incarnation.number * SEQ_PER_INCARNATION + self._num_published,
            round=gossip_step,
            steps=trained.steps,
            samples=samples if trained.samples is None else trained.samples,
            degree=degree,
            size_bytes=trained.size_bytes,
            sha256=trained.sha256,
            codec=codec_name(self._swarm.method),
            produced_ms=time.time_ns() // 1_000_000,
        )
        return signed(self._identity, Disclosure.for_swarm(self._swarm).redact(manifest))


def remembers_sites(swarm: SwarmFile) -> bool:
    """Return whether the sites run scripts that report their rates, and keep the last model that all have trained."""
    return is_script(swarm) and Disclosure.for_swarm(swarm).allows(Source.HELD_OUT_SCORE)
