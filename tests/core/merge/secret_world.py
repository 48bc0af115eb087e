"""A world of secret merges in virtual time: loss, delay, crashes, deaths, newcomers, lists that differ, and liars.

Cores are the real ones. Models are integers modulo 2^64, and cryptography is made of hashes: `World.check_secrecy`
computes afterwards which sums members can know that put their knowledge together. See `random_world`.

    python -m tests.core.merge.secret_world [NUMBER [FIRST_SEED]]     runs many random schedules and counts their ends
"""

import hashlib
import heapq
import random
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from peer.core.merge.secret import SecretMergeCore
from peer.core.merge.secret_member import (
    SHARE_BYTES,
    FetchModels,
    Group,
    Keys,
    MaskModel,
    Masks,
    MergeAttempt,
    Merged,
    MergeReply,
    MergeRequest,
    ModelSet,
    SecretConfig,
    SecretJournal,
    SignedKeys,
    UnmaskRequest,
    UnmaskShares,
    digest_of,
)
from peer.core.messages import Message, PeerId

MODULUS, MERGE, NEVER = 2**64, 5, 1e9
SHOWN_S = 5.0  # after a death, until others see it


def hashed(*parts: object) -> bytes:
    return hashlib.sha256(repr(parts).encode()).digest()


def mask_of(key: bytes) -> int:
    """Return the number that a mask is to a model of one number."""
    return int.from_bytes(hashlib.sha256(key).digest()[:8])


def masked(value: int, masks: Masks) -> int:
    return (value + sum(map(mask_of, masks.added)) - sum(map(mask_of, masks.subtracted))) % MODULUS


class HashMasking:
    """Stands for `MaskKeys`: only the owner uses `secrets`, so that nobody can compute a key."""

    secrets: dict[bytes, bytes] = {}  # noqa: RUF012  by public key, for all

    def __init__(self, who: PeerId, seed: bytes) -> None:
        self.who, self.seed = who, seed

    def sign(self, kind: str, content: bytes) -> bytes:
        return hashed(self.who, kind, content)

    def is_signed(self, who: PeerId, kind: str, content: bytes, signature: bytes) -> bool:
        return signature == hashed(who, kind, content)

    def own(self, attempt: MergeAttempt) -> tuple[bytes, bytes]:
        return tuple(hashed(use, self.seed, attempt)[:SHARE_BYTES] for use in ("key", "seed"))  # type: ignore[return-value]

    def keys(self, attempt: MergeAttempt) -> Keys:
        key, seed = self.own(attempt)
        public = hashed("public", key)
        self.secrets[public] = key
        return Keys(hashed("boxes", key), public, hashed("commitment", self.who, seed))

    def is_usable(self, keys: Keys) -> bool:
        return keys.masks in self.secrets

    def boxes(self, group: Group, least: int) -> tuple[bytes, ...]:
        """Each share is the secret here."""
        key, seed = self.own(group.attempt)
        return tuple(hashed(who, digest_of(group))[:8] + key + seed for who in group.members())

    def shares(self, group: Group, boxes: Sequence[bytes]) -> tuple[tuple[bytes, bytes], ...] | None:
        mine = hashed(self.who, digest_of(group))[:8]
        if not all(box.startswith(mine) for box in boxes):
            return None
        return tuple((box[8:-SHARE_BYTES], box[-SHARE_BYTES:]) for box in boxes)

    def masks(self, group: Group) -> Masks:
        key, seed = self.own(group.attempt)
        common = {join.who: self.common(key, join, group, self.who) for join in group.joins if join.who != self.who}
        return Masks(
            (hashed("self", seed), *(mask for who, mask in common.items() if self.who < who)),
            tuple(mask for who, mask in common.items() if who < self.who),
        )

    def common(self, key: bytes, other: SignedKeys, group: Group, who: PeerId) -> bytes:
        pair = sorted((key, self.secrets[other.keys.masks]))
        return hashed("common", pair, digest_of(group), sorted((who, other.who)))

    def secret(self, shares: Mapping[int, bytes]) -> bytes:
        """All shares of a secret are the same here; with one wrong share the secret is wrong."""
        return shares[min(shares)] if len({*shares.values()}) == 1 else bytes(SHARE_BYTES)

    def is_secret(self, join: SignedKeys, secret: bytes, *, is_seed: bool) -> bool:
        if is_seed:
            return hashed("commitment", join.who, secret) == join.keys.commitment
        return hashed("public", secret) == join.keys.masks

    def left(self, group: Group, summed: Collection[PeerId], secrets: Sequence[bytes]) -> Masks | None:
        added, subtracted = [], []
        for join, secret in zip(group.joins, secrets, strict=True):
            if not self.is_secret(join, secret, is_seed=join.who in summed):
                return None
            if join.who in summed:
                subtracted.append(hashed("self", secret))
                continue
            for other in (other for other in group.joins if other.who in summed):
                mask = self.common(secret, other, group, join.who)
                (subtracted if other.who < join.who else added).append(mask)
        return Masks(tuple(added), tuple(subtracted))


class Member:
    """One member's shell. `total`: the sum of all models and their number, once there is one."""

    def __init__(self, world: World, who: PeerId, model: int, core: type[SecretMergeCore] = SecretMergeCore) -> None:
        self.world, self.who, self.model = world, who, model
        self.make = core
        self.total: tuple[int, int] | None = None
        self.rng = random.Random(f"{world.seed} {who}")
        self.journal: SecretJournal | None = None
        self.seed = self.rng.randbytes(32)
        self.start()

    def start(self) -> None:
        """Begin, or begin again with the journal that a crash left."""
        masking = HashMasking(self.who, self.seed)
        self.core = self.make(
            self.world.config,
            self.who,
            masking,
            merge=MERGE,
            rng=self.rng,
            now=self.world.now,
            journal=self.journal,
        )
        self.core.world = self.world  # type: ignore[attr-defined]  # liars know each other
        for (_, _), (name, holders) in self.world.models.items():
            if self.who in holders:
                self.core._here.add(name)
        self.meet()

    def meet(self) -> None:
        world = self.world
        self.core.meet(world.online(self.who), world.offline(self.who), world.admitted, world.now)
        self.act()

    def tick(self) -> None:
        if self.core.get_timer() <= self.world.now:
            self.core.handle_timer(self.world.now)
        self.act()

    def hear(self, message: Message, sender: PeerId) -> None:
        self.core.receive_message(message, sender, self.world.now)
        if isinstance(message, MergeRequest) and isinstance(message.body, UnmaskRequest):
            self.asked = message.body
        self.act()

    def act(self) -> None:
        core, world = self.core, self.world
        while (event := core.next_event()) is not None:
            match event:
                case MaskModel(group=group, masks=masks):
                    value = masked(self.model, masks)
                    name = hashed(self.who, group, value)
                    world.numbers[name] = value
                    world.models[group, self.who] = name, {self.who}
                    core.given(group, name, world.now)
                case FetchModels(models=models):
                    for given in models:
                        if world.fetch(self.who, given.model):
                            core.fetched(given.model, world.now)
                case Merged(models=models, masks=masks):
                    total = sum(world.numbers[given.model] for given in models)
                    self.total = masked(total, masks), len(models)
        self.journal = core.journal()
        if self.journal.group is not None:
            world.groups[digest_of(self.journal.group)] = self.journal.group
        for to, message in core.messages_to_send(world.now):
            if isinstance(message, MergeReply) and isinstance(message.body, UnmaskShares):
                world.opened.add((self.who, self.vote(core)))
            world.send(self.who, to, message)
        if self.journal.has_opened and self.journal.vote is not None:
            world.opened.add((self.who, self.journal.vote))

    def vote(self, core: SecretMergeCore) -> ModelSet:
        vote = core.journal().vote
        assert vote is not None
        return vote


class World:
    """Members by name. All times are seconds; all that can go wrong is off unless a test or `random_world` sets it."""

    def __init__(self, names: Iterable[str], *, seed: int = 0, config: SecretConfig | None = None) -> None:
        self.seed, self.now, self.rng = seed, 0.0, random.Random(seed)
        self.config = config or SecretConfig()
        self.names = [PeerId(name) for name in names]
        self.admitted = frozenset(self.names)
        self.starts = dict.fromkeys(self.names, 0.0)
        self.deaths: dict[PeerId, float] = {}
        self.meets: dict[tuple[PeerId, PeerId], float] = {}  # when one learns of the other
        self.liars: frozenset[PeerId] = frozenset()
        self.pool: frozenset[PeerId] = frozenset()  # put together what they know; all liars do
        self.liar: type[SecretMergeCore] = SecretMergeCore
        self.loss, self.crashes, self.delay_s, self.calm_s, self.forget_s = 0.0, 0.0, 0.1, 0.0, 200.0
        self.members: dict[PeerId, Member] = {}
        self.flying: list[tuple[float, float, PeerId, PeerId, Message]] = []
        self.numbers: dict[bytes, int] = {}  # masked models by name
        self.models: dict[tuple[bytes, PeerId], tuple[bytes, set[PeerId]]] = {}  # (group, owner) -> name, who has it
        self.groups: dict[bytes, Group] = {}
        self.opened: set[tuple[PeerId, ModelSet]] = set()

    def online(self, who: PeerId) -> frozenset[PeerId]:
        seen = {peer for peer, at in self.starts.items() if max(at, self.meets.get((who, peer), 0.0)) <= self.now}
        return frozenset(peer for peer in seen if self.now < self.deaths.get(peer, NEVER) + SHOWN_S) | {who}

    def offline(self, who: PeerId) -> frozenset[PeerId]:
        """Return those that fell silent a while ago. How long differs."""
        since = self.now - self.forget_s - self.meets.get((who, who), 0.0)
        return frozenset(
            peer
            for peer, died in self.deaths.items()
            if max(since, self.meets.get((who, peer), 0.0)) < died <= self.now - SHOWN_S
        )

    def is_here(self, who: PeerId) -> bool:
        return self.starts[who] <= self.now < self.deaths.get(who, NEVER)

    def fetch(self, who: PeerId, name: bytes) -> bool:
        """Get a masked model from any living member that has it."""
        holders = next((some for found, some in self.models.values() if found == name), set())
        if who in holders or any(map(self.is_here, holders)):
            holders.add(who)
            return True
        return False

    def send(self, sender: PeerId, to: PeerId, message: Message) -> None:
        if self.now > self.calm_s or self.rng.random() >= self.loss:
            slow = (0.01, self.delay_s, 20 * self.delay_s, 150 * self.delay_s)
            longest_s = self.rng.choice(slow) if self.now < self.calm_s else 0.5
            heapq.heappush(
                self.flying, (self.now + self.rng.random() * longest_s, self.rng.random(), sender, to, message)
            )

    def deliver(self, until_s: float) -> None:
        """Let time pass, and hand over what arrives."""
        while self.flying and self.flying[0][0] <= until_s:
            at, _, sender, to, message = heapq.heappop(self.flying)
            self.now = max(self.now, at)
            if to in self.members and self.is_here(to):
                self.hand_over(sender, to, message)

    def hand_over(self, sender: PeerId, to: PeerId, message: Message) -> None:
        self.members[to].hear(message, sender)

    def step(self) -> None:
        """Let a second pass."""
        until_s = self.now + 1.0
        self.deliver(until_s)
        self.now = until_s
        for place, who in enumerate(self.names):
            if not self.is_here(who):
                continue
            if who not in self.members:
                kind = self.liar if who in self.liars else SecretMergeCore
                self.members[who] = Member(self, who, 10**place, kind)
            if self.now < self.calm_s and self.rng.random() < self.crashes:
                self.members[who].start()
            self.members[who].meet()
            self.members[who].tick()

    def living(self) -> list[Member]:
        """Return the honest members that are there."""
        return [member for who, member in self.members.items() if self.is_here(who) and who not in self.liars]

    def run(self, until_s: float = 960.0) -> set[tuple[int, int] | None]:
        """Let time pass until all have a result; return the results of honest members that live."""
        while self.now < until_s:
            self.step()
            are_all_here = self.now > self.calm_s and len(self.members) >= len(self.names) - len(self.deaths)
            if are_all_here and all(member.total for member in self.living()):
                break
        return {member.total for member in self.living()}

    def check_secrecy(self) -> None:
        """Find the sums that liars, and others that pool their knowledge, can compute. They see all opened shares."""
        owners, sums = defaultdict(set), []
        for group, owner in self.models:
            owners[group].add(owner)
        for name, given in owners.items():
            group = self.groups[name]
            pool, honest = (self.pool | self.liars) & {*group.members()}, {*group.members()} - self.pool - self.liars
            least = self.config.threshold(len(group.listed))
            told = [(who, vote.names()) for who, vote in self.opened if vote.group == name and who not in self.liars]
            seeds, keys = (
                {who for who in honest if len(pool | {one for one, names in told if (who in names) is of}) >= least}
                for of in (True, False)
            )
            assert not seeds & keys, f"both secrets of {seeds & keys} are open"
            if honest - keys and honest - keys <= seeds & given:
                sums.append(honest - keys)
                assert len(honest - keys) >= max(2, least - len(pool)), f"a sum of only {honest - keys}"
        assert len(set().union(*sums)) == sum(map(len, sums)), f"the difference of two sums tells of few models: {sums}"


class Liar(SecretMergeCore):
    """Breaks all rules now and then, and signs whatever the others do."""

    world: RandomWorld

    def _wait(self, now: float) -> None:
        super()._wait(now)
        if hasattr(self, "world") and self._rng.uniform(0, 1) < self.world.rush:
            self._wakes_at = now

    def _vote_for(self, value: ModelSet) -> object:  # type: ignore[override]
        self._change(vote=None)
        return super()._vote_for(value)

    def _lead(self, listed: tuple[PeerId, ...], now: float) -> None:
        honest, kind = sorted({*listed} - self.world.liars), self.rng.random()
        if kind < 0.4:  # a short list, of which liars are a larger part: without those that are away
            listed = tuple(sorted(self._online))
        elif honest and kind < 0.6:
            some = self.rng.sample(honest, self.rng.randint(1, len(honest)))
            listed = tuple(sorted({*some, *self.world.liars}))
        super()._lead(listed, now)

    @property
    def rng(self) -> random.Random:
        assert isinstance(self._rng, random.Random)
        return self._rng

    def _start_phase(self, questions: Mapping[PeerId, object], now: float) -> bool:  # type: ignore[override]
        asked = next(iter(questions.values()))
        told = [asked]
        if isinstance(asked, ModelSet):  # a list for each member
            sizes = range(min(self._least(self.world.groups[asked.group]), len(asked.models)), len(asked.models) + 1)
            for _ in "12":
                some = self.rng.sample(asked.models, self.rng.choice(sizes))
                told.append(msgspec.structs.replace(asked, models=tuple(sorted(some, key=lambda given: given.who))))
        elif isinstance(asked, Group) and self.rng.random() < 0.2:
            told.append(msgspec.structs.replace(asked, joins=asked.joins[1:]))
        if len(told) > 1:
            questions = {who: self.rng.choice(told) for who in questions}
        if isinstance(asked, ModelSet | Group | UnmaskRequest):  # and pass over some
            questions = {who: body for who, body in questions.items() if self.rng.random() < 0.95} or questions
        return super()._start_phase(questions, now)  # type: ignore[arg-type]

    def _advance(self, now: float, *, is_late: bool) -> None:
        """Ask all to open what they voted for, with the votes of all liars."""
        asked = next(iter(self._questions.values()))
        if isinstance(asked, ModelSet):
            group = self.world.groups[asked.group]
            for value in dict.fromkeys(self._questions.values()):
                assert isinstance(value, ModelSet)
                signed = {who: hashed(who, "vote", digest_of(value)) for who in self.world.liars}
                for who, vote in self._answers.items():
                    if self._questions[who] == value:
                        signed[who] = vote.signature  # type: ignore[attr-defined]
                opening = UnmaskRequest(value, tuple(signed.get(who, b"") for who in group.members()))
                for who in self.rng.sample(group.members(), self.rng.randint(1, len(group.joins))):
                    self._send(who, MergeRequest(MERGE, self._mine, opening))
            if self.rng.random() < 0.3:
                self._questions = {}
                self._wait(now)
                return
        super()._advance(now, is_late=is_late)

    def _hand_out(self, group: Group, now: float) -> bool:
        signed = {self._questions[who] for who in self._answers}
        return len(signed) == 1 and {*self._answers} == {*group.members()} and super()._hand_out(group, now)

    def _choose(self, listed: tuple[PeerId, ...], now: float) -> bool:
        if self.rng.random() < 0.5:  # pass over all votes, to get another sum
            told = {who: msgspec.structs.replace(said, vote=None, group=None) for who, said in self._answers.items()}  # type: ignore[type-var]
            self._answers = {**told}
        return super()._choose(listed, now)

    def _send(self, to: PeerId, message: MergeRequest | MergeReply) -> None:
        if isinstance(message, MergeReply):
            if self.rng.random() < 0.1:
                return
            if isinstance(message.body, UnmaskShares) and self.rng.random() < 0.3:
                lies = tuple(b"7" * SHARE_BYTES for _ in message.body.shares)
                message = MergeReply(message.attempt, UnmaskShares(lies))
        super()._send(to, message)


class RandomWorld(World):
    """A random schedule. After `calm_s` all messages arrive."""

    def __init__(self, seed: int) -> None:
        draw = random.Random(seed)
        size, num_new = draw.choice([*range(3, 11), 10, 10]), draw.choice([0, 0, 1])
        names = draw.sample("abcdefghijklmnopqrstuvwxyz", size + num_new)
        has_liars, spread = draw.random() < 0.5, draw.choice([0.0, 3.0, 40.0])
        start_members = size if has_liars and spread else draw.choice([3, size])
        super().__init__(names, seed=seed, config=SecretConfig(start_members))
        least, max_byzantine = self.config.threshold(size), self.config.max_byzantine(size)
        self.liars = frozenset(self.names[: draw.randint(1, max_byzantine) if has_liars else 0])
        num_curious = draw.choice([0, least - 2 - len(self.liars)]) if start_members == size else 0
        self.pool = self.liars | {*draw.sample(self.names[len(self.liars) : size], max(0, num_curious))}
        self.liar, self.rush = Liar, draw.choice([0.0, 0.05, 0.5])
        self.loss, self.crashes = draw.choice([0.0, 0.1, 0.4]), draw.choice([0.0, 0.0, 0.02])
        self.calm_s = 120.0
        late = dict.fromkeys(self.names[size:], self.calm_s)
        self.starts = {who: draw.uniform(0, late.get(who, spread)) for who in self.names}
        self.meets = {(a, b): draw.uniform(0, spread) for a in self.names for b in self.names}
        mortal = draw.sample(self.names[len(self.liars) : size], draw.randint(0, size - least))
        self.deaths = {who: self.starts[who] + draw.uniform(0, self.calm_s) for who in mortal}

    def play(self) -> str:
        """Run to the end, check all promises, and return how it ended."""
        results = self.run()
        self.check_secrecy()
        who = "some lie" if self.liars else "no liars"
        assert len(results) == 1, f"results differ: { ({member.who: member.total for member in self.living()}) }"
        if (result := results.pop()) is not None:
            total, num = result
            is_sum = str(total).count("1") == num and {*str(total)} <= {*"01"}
            assert self.liars or is_sum, f"{total} is no sum of {num} models"
            return f"{who}: mean"
        groups = [member.core.journal().group for member in self.living() if member.core.journal().vote]
        living = {member.who for member in self.living()}
        for group in groups:
            if group is not None and len(living & {*group.members()}) < self.config.threshold(len(group.listed)):
                return f"{who}: no merge, as members died after the vote and others were late"
        assert self.liars, "no mean, though nobody lied and enough are there"
        return f"{who}: no merge"


def main(number: int = 1000, first: int = 0) -> int:
    ends: Counter[str] = Counter()
    for seed in range(first, first + number):
        try:
            ends[RandomWorld(seed).play()] += 1
        except AssertionError as error:
            sys.stdout.write(f"seed {seed}: {error}\n")
            return 1
    sys.stdout.writelines(f"{times:6}  {end}\n" for end, times in sorted(ends.items()))
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
