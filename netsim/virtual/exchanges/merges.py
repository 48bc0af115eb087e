"""The merge after the last round in the simulator: shells around `GroupCore` and `SecretMergeCore`.

As in `peer/learning/protocols/merge.py`, messages need no link, and models are fetched from their owner or another
member. The journal and the models count as saved on disk, so they survive a crash.
"""

import hashlib
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from netsim.virtual.exchanges.shell import ModelProvider, SimShell, fetch
from netsim.virtual.model_interface import Version, name_of, version_of
from netsim.virtual.world_access import WorldAccess
from peer.core.membership.view import MembershipConfig
from peer.core.merge.group import FetchParts, FreezePart, GroupConfig, GroupCore, GroupDecided, GroupEvent
from peer.core.merge.journal import GroupJournal
from peer.core.merge.messages import MergePart
from peer.core.merge.secret import SecretMergeCore
from peer.core.merge.secret_member import (
    FetchModels,
    MaskedDigest,
    MaskModel,
    Merged,
    SecretConfig,
    SecretJournal,
    SecretMergeEvent,
)
from peer.core.messages import Message, PeerId
from peer.core.timers import UniformSource
from peer.learning.protocols.masking import MaskKeys

if TYPE_CHECKING:
    from peer.learning.protocols.merge import JournaledCore

EPOCH = 0  # a simulated swarm merges only once
MASKED_SIZE = 2  # times the size of a model: 8 bytes for each entry instead of 4
RETRY_S = 1.0


class SimAgreedMerge[C: JournaledCore, Config](SimShell[C]):
    """One peer's side of a merge. `merges` are those of all peers; `ended` is called when the model is the mean."""

    def __init__(
        self,
        world: WorldAccess,
        index: int,
        config: Config,
        rng: UniformSource,
        merges: Sequence[ModelProvider],
        ended: Callable[[], None],
    ) -> None:
        super().__init__(world, index)
        self.is_done = False
        self._config = config
        self._rng = rng
        self._merges = merges
        self._ended = ended
        self._round = 0
        self._journal: Any = None  # as saved at the last stop
        self._held: set[Version] = set()

    def stop(self) -> None:
        if self.core is not None:
            self._journal = self.core.journal()
        super().stop()

    @abstractmethod
    def meet(self, core: C, now: float) -> None:
        """Pass the current members to the core."""

    def view_changed(self) -> None:
        if self.core is not None:
            now = self.world.queue.now
            self.meet(self.core, now)
            self.act(now)

    def deliver(self, message: Message, sender: int, now: float) -> None:
        if self.core is not None:
            self.core.receive_message(message, self.world.names[sender], now)
            self.act(now)

    def holds(self, version: Version) -> bool:
        return version in self._held

    def _publish(self) -> bytes:
        version = self.world.learning.publish(self.index, self._round)
        self._held.add(version)
        return name_of(version)

    def _adopt_mean(self, names: Sequence[bytes], rows: Sequence[int] = ()) -> None:
        learning = self.world.learning
        mean = learning.average(self.index, [version_of(name) for name in names], rows)
        learning.adopt(self.index, mean)
        learning.release(mean)
        self.is_done = True
        self._ended()


class SimGroupMerge(SimAgreedMerge[GroupCore, GroupConfig]):
    """The plain merge. Each fetched model is checked before the core learns of it."""

    def begin(self, members: Sequence[PeerId], round: int, now: float) -> None:
        """Join after `round` rounds, or resume after a crash."""
        self._round, journal = round, self._journal or GroupJournal()
        rows = self.world.learning.rows_in_mean(self.index)
        core = self.core = GroupCore(self._config, self.name, rng=self._rng, now=now, journal=journal, rows=rows)
        if journal.epoch < EPOCH:
            core.begin(EPOCH, members, now)
        elif journal.is_settled and not self.is_done:
            self._settle(core, journal.parts)
        self.meet(core, now)
        self.act(now)

    def meet(self, core: GroupCore, now: float) -> None:
        core.meet({self.name, *self.world.directory.view(self.index)}, now)

    def do(self, core: GroupCore, event: GroupEvent, now: float) -> None:
        match event:
            case FreezePart():
                core.frozen(self._publish(), now)
            case FetchParts(ballot=ballot, parts=parts):
                self._fetch(parts, partial(self._fetched, core, ballot))
            case GroupDecided(parts=parts):
                self._settle(core, parts)
                self.meet(core, now)

    def _fetched(self, core: GroupCore, ballot: int, lacking: Sequence[PeerId]) -> None:
        if core is self.core:
            now = self.world.queue.now
            core.fetched(ballot, lacking, now)
            self.act(now)

    def _settle(self, core: GroupCore, parts: Sequence[MergePart]) -> None:
        """Fetch all parts, and replace the local model with their mean."""

        def fetched(lacking: Sequence[PeerId]) -> None:
            if core is not self.core or core.journal().parts != parts:
                return  # the peer has restarted, or the result has changed
            if lacking:
                self._settle(core, parts)
            else:
                self._adopt_mean([part.vectors for part in parts], [part.rows for part in parts])

        self._fetch(parts, fetched)

    def _fetch(self, parts: Sequence[MergePart], done: Callable[[Sequence[PeerId]], None]) -> None:
        """Fetch parts, and pass the owners of the failed ones to `done`."""
        missing, lacking = [part.peer for part in parts], list[PeerId]()

        def over(part: MergePart, is_here: bool) -> None:
            version = version_of(part.vectors)
            if is_here and version not in self._held and not self.world.learning.verdict(self.index, version):
                self.world.learning.hold(version)
                self._held.add(version)
            if version not in self._held:
                lacking.append(part.peer)
            missing.remove(part.peer)
            if not missing:
                done(lacking)

        for part in parts:
            version = version_of(part.vectors)
            is_here, providers = partial(self.holds, version), self._providers(part)
            fetch(self.world, version, providers, self.index, partial(over, part), is_here=is_here)

    def _providers(self, part: MergePart) -> list[ModelProvider]:
        """Return the owner of a part, followed by other members that may have it."""
        from peer.learning.protocols.transfers import MAX_TRIES  # late, because it loads the daemon's libraries

        assert self.core is not None
        others = [peer for peer in self.core.journal().members if peer not in (part.peer, self.name)]
        return [self._merges[self.world.index_of[peer]] for peer in (part.peer, *others)[:MAX_TRIES]]


def signature_of(who: PeerId, message: bytes) -> bytes:
    """Return a hash in place of a signature, because no simulated peer forges one."""
    return hashlib.sha256(who.encode() + b"\0" + message).digest()


class SimSecretMerge(SimAgreedMerge[SecretMergeCore, SecretConfig]):
    """The secret merge, with the real keys and shares of `peer.learning.protocols.masking`.

    Models are not masked, because their mean is the same. On the wire they have the size of masked models.
    """

    _wanted: set[bytes]  # set by `begin`
    _lost: Mapping[PeerId, float] = MappingProxyType({})  # since when each offline member is listed

    def begin(self, members: Sequence[PeerId], round: int, now: float) -> None:  # noqa: ARG002  `meet` has them
        """Join after `round` rounds, or resume after a crash."""
        self._round, self._wanted = round, set()
        seed = hashlib.sha256(f"murmuration/secret-merge {self.world.seed} {self.name}".encode()).digest()
        journal = self._journal or SecretJournal(0, seed)
        keys = MaskKeys(
            self.name,
            journal.seed,
            self.world.swarm,
            sign=partial(signature_of, self.name),
            is_signature=lambda who, message, signature: signature == signature_of(who, message),
        )
        core = self.core = SecretMergeCore(
            self._config, self.name, keys, merge=journal.merge, rng=self._rng, now=now, journal=journal
        )
        for version in sorted(self._held):
            core.fetched(name_of(version), now)
        self.meet(core, now)
        self.act(now)

    def meet(self, core: SecretMergeCore, now: float) -> None:
        """Keep an offline member on the list for `forget_s`, as the daemon's membership does."""
        online = {self.name, *self.world.directory.view(self.index)}
        gone = {peer: self._lost.get(peer, now) for peer in (core.online | self._lost.keys()) - online}
        self._lost = {peer: since for peer, since in gone.items() if now < since + MembershipConfig.forget_s}
        core.meet(online, self._lost, self.world.index_of, now)

    def handle_timer(self, core: SecretMergeCore, now: float) -> None:
        self.meet(core, now)
        super().handle_timer(core, now)

    def do(self, core: SecretMergeCore, event: SecretMergeEvent, now: float) -> None:
        match event:
            case MaskModel(group=group):
                core.given(group, self._publish(), now)
            case FetchModels(models=models, members=members):
                new = [given for given in models if given.model not in self._wanted]
                self._wanted = {given.model for given in models}
                for given in new:
                    self._fetch(core, given, members)
            case Merged(models=models) if not self.is_done:
                self._adopt_mean([given.model for given in models])

    def _fetch(self, core: SecretMergeCore, given: MaskedDigest, members: Sequence[PeerId]) -> None:
        """Fetch a model from its owner or another member, retrying until it arrives."""
        version, queue = version_of(given.model), self.world.queue
        others = [peer for peer in members if peer not in (given.who, self.name)]
        providers = [self._merges[self.world.index_of[peer]] for peer in (given.who, *others) if peer != self.name]

        def arrived(is_here: bool) -> None:
            if core is not self.core or given.model not in self._wanted:
                return
            if not is_here:
                queue.after(RETRY_S, self._fetch, core, given, members, owner=self.index)
                return
            if version not in self._held:
                self.world.learning.hold(version)
                self._held.add(version)
            core.fetched(given.model, queue.now)
            self.act(queue.now)

        size_bytes, is_here = MASKED_SIZE * self.world.learning.model_bytes, partial(self.holds, version)
        fetch(self.world, version, providers, self.index, arrived, is_here=is_here, size_bytes=size_bytes)
