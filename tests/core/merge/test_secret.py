"""The core of secret merges, one test for each rule and each fault. `secret_world` has the random schedules."""

import msgspec
import pytest

from peer.core.merge.secret import SecretMergeCore
from peer.core.merge.secret_member import (
    SHARE_BYTES,
    ForwardedShares,
    Group,
    MaskedDigest,
    MergeAttempt,
    MergeReply,
    MergeRequest,
    MergeResult,
    ModelSet,
    SealedShares,
    SecretConfig,
    SecretJournal,
    StartAttempt,
    StartReply,
    StillWorking,
    UnknownMembers,
    UnmaskRequest,
    UnmaskShares,
    Vote,
    digest_of,
)
from peer.core.messages import Message, PeerId
from tests.core.merge.secret_world import MERGE, HashMasking, Member, RandomWorld, World, hashed


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("first", [0, 20, pytest.param(40, marks=pytest.mark.slow)])
def test_random_schedules_keep_all_promises(first: int) -> None:
    ends = [RandomWorld(seed).play() for seed in range(first, first + 20)]
    assert sum(end.endswith("mean") for end in ends) >= 14


@pytest.mark.parametrize(
    ("num", "least", "liars"), [(3, 3, 1), (4, 3, 1), (6, 5, 1), (7, 5, 2), (10, 7, 3), (12, 9, 3), (32, 22, 10)]
)
def test_more_than_two_thirds_must_take_part(num: int, least: int, liars: int) -> None:
    assert (SecretConfig().threshold(num), SecretConfig().max_byzantine(num)) == (least, liars)


@pytest.mark.parametrize("num", [3, 4, 7, 10])
def test_all_get_the_sum_of_all(num: int) -> None:
    world = World("abcdefghij"[:num])
    assert world.run() == {(int("1" * num), num)}
    assert world.now < 20.0


# Deaths, crashes and lists that differ -------------------------------------------------------------------------------


class StruckWorld(World):
    """After message number `at`, something happens to `victim`."""

    def __init__(self, names: str, victim: str, at: int, *, dies: bool) -> None:
        super().__init__(names)
        self.victim, self.at, self.dies, self.num = PeerId(victim), at, dies, 0

    def hand_over(self, sender: PeerId, to: PeerId, message: Message) -> None:
        super().hand_over(sender, to, message)
        self.num += 1
        if self.num == self.at and self.dies:
            self.deaths[self.victim] = self.now
        elif self.num == self.at:
            self.members[self.victim].start()


@pytest.mark.parametrize("dies", [True, False])
@pytest.mark.parametrize(
    ("names", "victim"),
    [("abcd", "a"), ("abcd", "c"), *(pytest.param("abcdefg", victim, marks=pytest.mark.slow) for victim in "ad")],
)
def test_one_member_dies_or_crashes_after_any_message(names: str, victim: str, dies: bool) -> None:
    at, sizes = 0, set()
    while True:
        at += 1
        world = StruckWorld(names, victim, at, dies=dies)
        results = world.run()
        world.check_secrecy()
        assert len(results) == 1, at
        total, size = results.pop() or (0, 0)
        lost = int("1" * len(names)) - total
        assert lost in (0, 10 ** names.index(victim)), at
        sizes.add(size)
        if world.num < at:
            break
    assert sizes == ({len(names), len(names) - 1} if dies else {len(names)})


@pytest.mark.parametrize("num", [4, 5])
@pytest.mark.parametrize("seed", range(6))
def test_devices_that_begin_with_different_lists_merge(num: int, seed: int) -> None:
    """Within three seconds, and all know each other later."""
    world = World("abcde"[:num], seed=seed, config=SecretConfig(start_members=1))
    world.starts = {who: world.rng.uniform(0, 3) for who in world.names}
    world.meets = {(one, other): world.rng.uniform(0, 6) for one in world.names for other in world.names}
    results = world.run(300.0)
    assert len(results) == 1
    assert (results.pop() or (0, 0))[1] >= num - 1  # a member that nobody has met by then is late


def test_with_too_few_all_wait_until_one_reconnects() -> None:
    world = World("abcdefg")
    world.step()
    for who in "efg":
        world.deaths[PeerId(who)] = world.now
    assert world.run(150.0) == {None}
    del world.deaths[PeerId("e")]
    results = world.run(300.0)
    assert len(results) == 1
    assert results != {None}


def test_members_that_are_forgotten_do_not_stop_the_others() -> None:
    world = World("abcdefg")
    world.step()
    for who in "efg":
        world.deaths[PeerId(who)] = world.now
    assert world.run() == {(1111, 4)}
    assert world.now > world.forget_s


def test_a_device_with_a_fast_clock_changes_nothing() -> None:
    world = World("abcd")
    quick = PeerId("b")

    class Quick(SecretMergeCore):
        def handle_timer(self, now: float) -> None:
            super().handle_timer(now)

        def get_timer(self) -> float:
            due = super().get_timer()
            return world.now - (world.now * 10 - due) if due < float("inf") else due

    world.liars, world.liar = frozenset({quick}), Quick
    assert world.run() == {(1111, 4)}
    assert world.members[quick].total == (1111, 4)


def test_a_late_member_gets_the_result_and_gives_nothing() -> None:
    world = World("abcde", config=SecretConfig(start_members=4))
    world.starts[PeerId("b")] = 50.0
    assert world.run(60.0) == {(11101, 4)}
    assert world.members[PeerId("b")].core.journal().given is None


def test_keys_are_forgotten_with_the_result() -> None:
    world = World("abc")
    world.run()
    assert all(member.core.journal().seed == b"" for member in world.members.values())


# Liars ---------------------------------------------------------------------------------------------------------------


class Leader:
    """Leads attempts by hand, to which one honest member answers. `names` are all members; `victim` is that one."""

    def __init__(self, names: str = "abcd", victim: str = "a", *, leader: str = "b") -> None:
        self.world = World(names, config=SecretConfig(start_members=len(names)))
        self.names, self.leader = [PeerId(name) for name in names], PeerId(leader)
        self.masking = {name: HashMasking(name, hashed("seed", name)) for name in self.names}
        self.member = Member(self.world, PeerId(victim), 5)
        self.world.members[self.member.who] = self.member
        self.number = 0

    def ask(self, body: object) -> object:
        """Ask the victim; return the body of its answer, None if there is none."""
        attempt = MergeAttempt(self.number, self.leader)
        core = self.member.core
        core.receive_message(MergeRequest(MERGE, attempt, body), self.leader, self.world.now)  # type: ignore[arg-type]
        while (event := core.next_event()) is not None:
            if hasattr(event, "masks"):
                core.given(event.group, hashed("model", event.group), self.world.now)  # type: ignore[union-attr]
        answers = [
            said for to, said in core.messages_to_send(0.0) if to == self.leader and isinstance(said, MergeReply)
        ]
        return answers[0].body if answers else None

    def group(self, names: str = "", *, voted: bool = False) -> Group:
        """Begin a new attempt; return its group, in which these take part."""
        self.number += 1
        attempt, listed = MergeAttempt(self.number, self.leader), tuple(self.names)
        joined = self.ask(StartAttempt(listed))
        assert isinstance(joined, StartReply)
        joins = []
        for name in (PeerId(name) for name in names or self.names):
            if name == self.member.who:
                joins.append(joined.join)
                continue
            other = SecretMergeCore(
                self.world.config, name, self.masking[name], merge=MERGE, rng=self.world.rng, now=0.0
            )
            if voted and self.member.core.journal().group is not None:
                other._change(voted=(digest_of(self.member.core.journal().group),))  # type: ignore[arg-type]
            joins.append(other._own_join(attempt, listed))
        return Group(attempt, listed, tuple(joins))

    def boxes(self, group: Group) -> ForwardedShares:
        """Return the shares for the victim, with the signatures of all."""
        place, boxes, signatures = group.members().index(self.member.who), [], []
        sealed = self.member.core.journal().sealed
        for name in group.members():
            boxes.append((sealed if name == self.member.who else self.masking[name].boxes(group, 3))[place])
            signatures.append(hashed(name, "group", digest_of(group)))
        return ForwardedShares(tuple(boxes), tuple(signatures))

    def value(self, group: Group, names: str) -> ModelSet:
        """Return a list of models, which all are there."""
        name, models = digest_of(group), []
        for who in map(PeerId, names):
            model = hashed("model", name) if who == self.member.who else hashed("model", name, who)
            models.append(MaskedDigest(who, model, hashed(who, "model", name + model)))
            self.member.core.fetched(model, 0.0)
        return ModelSet(name, tuple(models))

    def opening(self, group: Group, value: ModelSet) -> UnmaskRequest:
        return UnmaskRequest(value, tuple(hashed(who, "vote", digest_of(value)) for who in group.members()))

    def give(self, group: Group) -> None:
        """Have the victim give its model to a group."""
        assert isinstance(self.ask(group), SealedShares)
        assert isinstance(self.ask(self.boxes(group)), StillWorking)
        assert isinstance(self.ask(self.boxes(group)), MaskedDigest)


def test_an_honest_leader_gets_all_answers_and_the_same_ones_again() -> None:
    leader = Leader()
    group = leader.group()
    leader.give(group)
    value = leader.value(group, "abcd")
    for asked, kind in (
        (group, SealedShares),
        (leader.boxes(group), MaskedDigest),
        (value, Vote),
        (leader.opening(group, value), UnmaskShares),
    ):
        answer = leader.ask(asked)
        assert isinstance(answer, kind)
        assert leader.ask(asked) == answer


def test_a_leader_cannot_choose_a_list_on_which_liars_are_the_majority() -> None:
    """Three of ten would be three of seven."""
    leader = Leader("abcdefghij", leader="h")
    leader.world.config = SecretConfig()
    leader.member.start()
    leader.number = 1
    core = leader.member.core
    core.meet(leader.names[:4] + leader.names[7:], leader.names[4:7], leader.names, 0.0)
    assert leader.ask(StartAttempt(tuple(leader.names[:4] + leader.names[7:]))) is None
    assert isinstance(leader.ask(StartAttempt(tuple(leader.names))), StartReply)


def test_one_member_more_or_less_on_a_list_fits_and_seven_of_ten_do_not() -> None:
    config = SecretConfig()
    for num in range(3, 40):
        assert config.fit(range(num), range(num + 1))  # type: ignore[arg-type]
        assert config.fit(range(num), range(num))  # type: ignore[arg-type]
    assert not config.fit(range(7), range(10))  # type: ignore[arg-type]


def test_a_list_with_strangers_is_not_joined() -> None:
    leader = Leader()
    leader.number = 1
    assert leader.ask(StartAttempt((*leader.names, PeerId("x")))) == UnknownMembers((PeerId("x"),))


def test_a_member_votes_once_in_a_group_and_opens_only_for_that_list() -> None:
    leader = Leader()
    group = leader.group()
    leader.give(group)
    one, other = leader.value(group, "abcd"), leader.value(group, "bcd")
    assert isinstance(leader.ask(one), Vote)
    assert leader.ask(other) is None
    assert leader.ask(leader.opening(group, other)) is None
    assert (
        leader.ask(UnmaskRequest(one, (b"", b"", *leader.opening(group, one).votes[2:]))) is None
    )  # two votes of three
    assert isinstance(leader.ask(leader.opening(group, one)), UnmaskShares)


def test_no_model_leaves_unless_all_have_signed_the_same_group() -> None:
    leader = Leader()
    group = leader.group()
    assert isinstance(leader.ask(group), SealedShares)
    boxes = leader.boxes(group)
    forged = (*boxes.signatures[:3], hashed(PeerId("d"), "group", b"another group"))
    assert leader.ask(msgspec.structs.replace(boxes, signatures=forged)) is None
    assert leader.member.core.journal().given is None


def test_a_second_group_in_an_attempt_is_not_signed() -> None:
    leader = Leader()
    group = leader.group()
    assert isinstance(leader.ask(group), SealedShares)
    assert leader.ask(msgspec.structs.replace(group, joins=group.joins[:3])) is None


def test_a_copied_public_key_is_not_signed() -> None:
    leader = Leader()
    group = leader.group()
    *others, last = group.joins
    copied = msgspec.structs.replace(last, keys=msgspec.structs.replace(last.keys, masks=others[1].keys.masks))
    masking = leader.masking[last.who]
    core = SecretMergeCore(leader.world.config, last.who, masking, merge=MERGE, rng=leader.world.rng, now=0.0)
    masking.keys = lambda attempt: copied.keys  # type: ignore[method-assign]
    join = core._own_join(group.attempt, group.listed)
    assert leader.ask(msgspec.structs.replace(group, joins=(*others, join))) is None


def test_a_member_that_has_opened_shares_signs_nothing_new() -> None:
    leader = Leader()
    group = leader.group()
    leader.give(group)
    assert isinstance(leader.ask(leader.opening(group, leader.value(group, "abcd"))), UnmaskShares)
    assert leader.ask(leader.group()) is None


def test_a_model_leaves_again_only_when_older_groups_are_closed() -> None:
    """Else the difference of two sums is the model of the members that are in one of them only."""
    leader = Leader("abcdefg")
    leader.give(leader.group())
    newer = leader.group("abcde", voted=True)  # f and g may still open the first group, where all may have voted
    assert leader.ask(newer) is None
    assert isinstance(leader.ask(leader.group("abcdef", voted=True)), SealedShares)  # g alone cannot


def test_an_older_group_without_votes_is_closed() -> None:
    leader = Leader("abcdefg")
    leader.give(leader.group())
    assert isinstance(leader.ask(leader.group("abcde")), SealedShares)


def test_wrong_shares_do_not_stop_an_honest_leader() -> None:
    class WrongShares(SecretMergeCore):
        def _send(self, to: PeerId, message: MergeRequest | MergeReply) -> None:
            if isinstance(message, MergeReply) and isinstance(message.body, UnmaskShares):
                message = MergeReply(
                    message.attempt, UnmaskShares(tuple(b"7" * SHARE_BYTES for _ in message.body.shares))
                )
            super()._send(to, message)

    world = World("abcdefg")
    world.liars, world.liar = frozenset(map(PeerId, "fg")), WrongShares
    assert world.run() == {(1111111, 7)}


@pytest.mark.parametrize("kind", [StartReply, SealedShares, MaskedDigest, Vote, UnmaskShares])
def test_a_member_that_is_silent_in_one_phase_does_not_stop_the_others(kind: type) -> None:
    class Silent(SecretMergeCore):
        def _send(self, to: PeerId, message: MergeRequest | MergeReply) -> None:
            if not (isinstance(message, MergeReply) and isinstance(message.body, kind)):
                super()._send(to, message)

    world = World("abcd")
    world.liars, world.liar = frozenset({PeerId("b")}), Silent
    results = world.run()
    world.check_secrecy()
    assert len(results) == 1
    assert results <= {(1111, 4), (1101, 3)}


def test_a_made_up_result_is_rejected() -> None:
    """One liar of four signs with names of its own."""
    leader = Leader()
    names = [PeerId(name) for name in ("b", "x", "y")]
    masking = {name: HashMasking(name, hashed(name)) for name in names}
    attempt, listed, joins = MergeAttempt(1, names[0]), tuple(names), []
    for name in names:
        core = SecretMergeCore(leader.world.config, name, masking[name], merge=MERGE, rng=leader.world.rng, now=0.0)
        joins.append(core._own_join(attempt, listed))
    group = Group(attempt, listed, tuple(joins))
    leader.member.core.config = SecretConfig()
    value = leader.value(group, "bxy")
    secrets = tuple(masking[name].own(attempt)[1] for name in names)
    leader.ask(MergeResult(group, value, leader.opening(group, value).votes, secrets))
    assert leader.member.core.journal().result is None


def test_a_device_whose_journal_was_lost_only_takes_a_result() -> None:
    world = World("abcd")
    world.step()
    member = world.members[PeerId("b")]
    member.journal = SecretJournal(MERGE, hashed("new"), has_opened=True)
    member.seed = hashed("new")
    member.start()
    assert world.run() == {(1101, 3)}
