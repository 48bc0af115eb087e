"""The secret merge: all members get the mean of their models, and no member sees another's model.

This is secure aggregation [Bonawitz et al. 2017] without a server. Member i sends its model x_i masked:

    y_i = x_i + PRG(b_i) + Σ_{j>i} PRG(s_ij) − Σ_{j<i} PRG(s_ij)      modulo 2^64

Only i and j know s_ij, and these masks cancel in the sum. The remaining masks are recovered from secret shares: the
seed b_i if model i is in the sum, and otherwise the key of all its s_ij.

One member leads an attempt. It repeats each question until it is answered (`secret_member.py`). The leader is not
trusted. If its questions stop, another member leads the next attempt.

    StartAttempt ─▶ Group ─▶ ForwardedShares ─▶ ModelSet ─▶ UnmaskRequest ─▶ MergeResult
    keys            shares   models             votes       shares           the secrets, which all members check

*Thresholds.* With n listed members, t = ⌊2n/3⌋ + 1 and k = n − t (but k = 1 for n = 3). An attempt needs t members.
Secrecy holds if k members break every rule, or if t − 2 only pool their knowledge. k members may die after the vote. A
liar can still prevent the merge or spoil the mean.

*Lists.* A member joins only if any t of the leader's list and any t of its local list share an honest member. So a
leader cannot choose a list that liars dominate.

*One vote per group.* Two lists of models with t votes each would share an honest voter. So only one list gets t votes,
and honest members open shares only for it. The other secret of each member gets fewer than t shares and stays hidden.

*Closed groups.* Each attempt has new masks, and two sums with a common model would reveal their difference. So a member
sends its model again only if no older group can still be opened. That holds if at most one of the older group's members
has not signed the newer group, or if too few can have voted there.

*Crashes.* The journal is saved before an answer is sent, so a repeated question gets the same answer.

*The end.* A member that has the result answers every question with it. A result is accepted if t members of its group
signed it, and more than k members of the local list signed or sent it.

Sources: [Bonawitz, Ivanov, Kreuter, Marcedone, McMahan, Patel, Ramage, Segal & Seth 2017, Practical Secure Aggregation
for Privacy-Preserving Machine Learning], the variant against active servers; [Shamir 1979, How to Share a Secret].
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from peer.core.merge.messages import MAX_GROUP
from peer.core.merge.secret_member import (
    ForwardedShares,
    Group,
    MaskedDigest,
    Masking,
    MergeAttempt,
    MergeMember,
    MergeReply,
    MergeRequest,
    MergeResult,
    MissingMembers,
    ModelSet,
    ResultAck,
    SealedShares,
    SecretConfig,
    SecretJournal,
    Share,
    StartAttempt,
    StartReply,
    StillWorking,
    UnmaskRequest,
    UnmaskShares,
    Vote,
    digest_of,
)
from peer.core.messages import Message, PeerId
from peer.core.timers import UniformSource

REPEAT_S: Final = 1.0  # between questions to a member that has not answered
REMIND_S: Final = 5.0  # between questions to a member that has, so that it does not start to lead
PHASE_S: Final = 10.0  # timeout of one question
TURN_S: Final = 20.0  # a member without a question for this long leads the next attempt
PLACE_S: Final = 3.0  # added to that wait for each online member earlier on the list
ANNOUNCE_S, ANNOUNCE_MAX_S = 5.0, 300.0  # first and longest pause between announcements of the result
MAX_SAMPLES: Final = 256  # sets of shares that are tried for a secret, because some shares may be wrong

Asked = StartAttempt | Group | ForwardedShares | ModelSet | UnmaskRequest | MergeResult


class SecretMergeCore(MergeMember):
    """A member of a secret merge that can also lead an attempt.

    `merge` is the number of rounds before this merge. `journal` is from the previous start.
    """

    def __init__(
        self,
        config: SecretConfig,
        own_id: PeerId,
        masking: Masking,
        *,
        merge: int,
        rng: UniformSource,
        now: float,
        journal: SecretJournal | None = None,
    ) -> None:
        super().__init__(config, own_id, masking, merge=merge, journal=journal)
        self._rng = rng
        self._to_self: list[MergeRequest | MergeReply] = []
        self._ready_at = self._wakes_at = now
        self._mine = MergeAttempt(0, own_id)  # the attempt that this member leads or led last
        self._group: Group | None = None  # of that attempt, or an older one with votes
        self._questions: dict[PeerId, Asked] = {}  # empty unless this member leads
        self._answers: dict[PeerId, object] = {}
        self._silent: set[PeerId] = set()  # joined the last attempt and did not sign the group
        self._began_at = self._ends_at = self._asked_at = self._reminded_at = now
        self._informed: set[PeerId] = set()  # members that have the result
        self._announce_s = ANNOUNCE_S
        self._wait(now)

    # Calls from the shell -------------------------------------------------------------------------------------------

    def meet(self, online: Iterable[PeerId], offline: Iterable[PeerId], known: Collection[PeerId], now: float) -> None:
        """Set the members: `online` (including this one), recently `offline`, and all `known` ones."""
        before, self._online, self._offline = self._online, frozenset(online), frozenset(offline)
        self._known = known
        if not self._online <= before:
            self._announce_s = ANNOUNCE_S
        leader = self._disk.attempt.leader
        if len(before) == 1:
            self._wait(now)  # its position on the list is known now
        elif before - self._online and (not leader or leader in before - self._online):
            self._wakes_at = min(self._wakes_at, self._turn_at(now, REPEAT_S))
        self._retry(now)

    def receive_message(self, message: Message, sender: PeerId, now: float) -> None:
        if isinstance(message, MergeRequest):
            self._receive_question(message, sender, now)
        elif isinstance(message, MergeReply):
            self._receive_answer(message, sender, now)
        self._receive_local(now)

    def given(self, group: bytes, model: bytes, now: float) -> None:
        """Answer `MaskModel` with the name of the masked model, or with b"" if the model cannot be summed."""
        self._keep_given(group, model)
        self._receive_local(now)

    def fetched(self, model: bytes, now: float) -> None:
        """Report that a masked model of `FetchModels` has arrived."""
        self._here.add(model)
        if self._coming is not None:
            self._finish()
        self._retry(now)

    def get_timer(self) -> float:
        if self._disk.result is not None:
            return self._asked_at + self._announce_s if self._uninformed() else float("inf")
        return min(self._ends_at, self._asked_at + REPEAT_S) if self._questions else self._wakes_at

    def handle_timer(self, now: float) -> None:
        if self._disk.result is not None:
            if now >= self._asked_at + self._announce_s:
                self._announce(self._disk.result, now)
        elif not self._questions:
            if now >= self._wakes_at:
                self._lead(self._list(), now)
        elif now >= self._ends_at:
            self._advance(now, is_late=True)
        elif now >= self._asked_at + REPEAT_S:
            self._ask(now)
        self._receive_local(now)

    def _retry(self, now: float) -> None:
        """Continue if all online members have answered."""
        if self._questions and self._is_complete():
            self._advance(now, is_late=False)
        self._receive_local(now)

    def _receive_local(self, now: float) -> None:
        """Handle the messages that this member sent to itself."""
        while self._to_self:
            message = self._to_self.pop(0)
            if isinstance(message, MergeRequest):
                self._receive_question(message, self.own_id, now)
            else:
                self._receive_answer(message, self.own_id, now)

    def _send(self, to: PeerId, message: MergeRequest | MergeReply) -> None:
        if to == self.own_id:
            self._to_self.append(message)
        else:
            self._queue.append((to, message))

    # Questions from other members -----------------------------------------------------------------------------------

    def _receive_question(self, question: MergeRequest, sender: PeerId, now: float) -> None:
        asked, attempt = question.body, question.attempt
        if question.merge != self._disk.merge:
            return
        if isinstance(asked, MergeResult):
            has_one = self._take(asked, sender)
            self._send(sender, MergeReply(attempt, ResultAck() if has_one else StillWorking()))
        elif self._disk.result is not None:
            self._send(sender, MergeReply(attempt, self._disk.result))
        elif (reply := self._reply(attempt, asked, sender)) is not None:
            if attempt.leader != self.own_id and self._disk.attempt == attempt:
                self._questions = {}
            self._send(sender, MergeReply(attempt, reply))
            self._wait(now)

    def _wait(self, now: float) -> None:
        """Postpone this member's turn to lead."""
        self._wakes_at = self._turn_at(now, TURN_S if self._disk.attempt.number else REPEAT_S)

    def _turn_at(self, now: float, patience_s: float) -> float:
        place = sum(peer < self.own_id for peer in self._online)
        return now + patience_s + PLACE_S * place + self._rng.uniform(0.0, PLACE_S)

    def _finish(self) -> bool:
        """Accept the result. The leader announces it to all members, and the others only to those outside the group."""
        if not super()._finish():
            return False
        assert self._disk.result is not None
        self._informed = set() if self._questions else {*self._disk.result.group.members()}
        self._questions, self._asked_at = {}, float("-inf")
        return True

    def _uninformed(self) -> set[PeerId]:
        return {*self._online} - self._informed - {self.own_id}

    def _announce(self, result: MergeResult, now: float) -> None:
        """Send the result to the online members that have not confirmed one."""
        self._asked_at, self._announce_s = now, min(2 * self._announce_s, ANNOUNCE_MAX_S)
        for peer in sorted(self._uninformed()):
            self._send(peer, MergeRequest(self._disk.merge, self._mine, result))

    # Leading --------------------------------------------------------------------------------------------------------

    def _lead(self, listed: tuple[PeerId, ...], now: float) -> None:
        if len(listed) > MAX_GROUP:
            self._wait(now)
            return
        self._mine = MergeAttempt(max(self._disk.attempt.number, self._mine.number) + 1, self.own_id)
        self.counters["group_ballots"] += 1
        self._start_phase(dict.fromkeys(listed, StartAttempt(listed)), now)
        self._ends_at = max(self._ends_at, self._ready_at + self.config.deadline_s)

    def _start_phase(self, questions: Mapping[PeerId, Asked], now: float) -> bool:
        self._questions, self._answers = {**questions}, {}
        self._began_at, self._ends_at, self._reminded_at = now, now + PHASE_S, now
        self._ask(now)
        return True

    def _ask(self, now: float) -> None:
        """Send the questions to online members that have not answered, and periodically to the rest."""
        self._asked_at = now
        is_reminder = now >= self._reminded_at + REMIND_S
        if is_reminder:
            self._reminded_at = now
        for peer, asked in self._questions.items():
            if peer in self._online and (is_reminder or peer not in self._answers):
                self._send(peer, MergeRequest(self._disk.merge, self._mine, asked))

    def _receive_answer(self, answer: MergeReply, sender: PeerId, now: float) -> None:
        reply = answer.body
        if isinstance(reply, MergeResult):
            self._take(reply, sender)
        elif isinstance(reply, ResultAck):
            self._informed.add(sender)
        elif answer.attempt != self._mine or sender not in self._questions:
            return
        elif isinstance(reply, MissingMembers):
            if isinstance(self._questions[sender], StartAttempt) and (more := {*reply.peers} & {*self._known}):
                self._lead(tuple(sorted({*self._questions, *more})), now)
        elif isinstance(reply, StillWorking):
            if not isinstance(self._questions[sender], StartAttempt):
                self._ends_at = max(self._ends_at, self._began_at + self.config.work_s)
        elif sender not in self._answers and self._is_answer(self._questions[sender], reply, sender):
            self._answers[sender] = reply
            if isinstance(reply, MaskedDigest):
                self._lacks_given(now)
            if self._is_complete():
                self._advance(now, is_late=False)

    def _is_answer(self, asked: Asked, reply: object, sender: PeerId) -> bool:
        """Return whether `reply` answers the question and is validly signed. If not, the member counts as silent."""
        match asked, reply:
            case StartAttempt(), StartReply():
                return reply.join.who == sender and self._is_join(self._mine, asked.listed, reply.join)
            case Group(), SealedShares():
                return len(reply.boxes) == len(asked.joins) and self._has_signed(sender, asked, reply.signature)
            case ForwardedShares(), MaskedDigest() if self._group is not None:
                return reply.who == sender and self._is_given(digest_of(self._group), reply)
            case ModelSet(), Vote():
                return self._masking.is_signed(sender, "vote", digest_of(asked), reply.signature)
            case UnmaskRequest(), UnmaskShares() if self._group is not None:
                return len(reply.shares) == len(self._group.joins)
        return False

    def _is_complete(self) -> bool:
        """Return whether all online members have answered."""
        return {*self._questions} & self._online <= self._answers.keys()

    def _advance(self, now: float, *, is_late: bool) -> None:
        """Ask the next question if there are enough answers. Otherwise stop leading if `is_late`."""
        match next(iter(self._questions.values())):
            case StartAttempt(listed=listed):
                has_advanced = self._choose(listed, now)
            case Group() as group:
                has_advanced = len(self._answers) == len(self._questions) and self._hand_out(group, now)
            case ForwardedShares():
                has_advanced = self._propose(now)
            case ModelSet() as value:
                has_advanced = self._have_opened(value, now)
            case UnmaskRequest() as asked:
                has_advanced = self._compute(asked)
            case _:
                has_advanced = False
        if is_late and not has_advanced:
            is_signing = isinstance(next(iter(self._questions.values())), Group)
            self._silent = self._questions.keys() - self._answers.keys() if is_signing else set()
            self._questions = {}
            self._wait(now)

    def _choose(self, listed: tuple[PeerId, ...], now: float) -> bool:
        """Propose a voted list again if it can still win. Otherwise form a group of members that opened nothing."""
        joined = [reply for reply in self._answers.values() if isinstance(reply, StartReply)]
        groups = {digest_of(reply.group): reply.group for reply in joined if reply.group is not None}
        support: Counter[ModelSet] = Counter()
        for reply in joined:
            if reply.vote is not None and reply.vote.group in groups:
                support[reply.vote] += 100 if reply.has_opened else 1
        for value, _ in support.most_common():
            group = groups[value.group]
            able = [reply for reply in joined if reply.held == value.group and reply.vote in (None, value)]
            if len(able) >= self._least(group):
                self._group = group
                return self._start_phase(dict.fromkeys(group.members(), value), now)
        joins = {reply.join.keys.masks: reply.join for reply in joined if not reply.has_opened}
        responsive = {key: join for key, join in joins.items() if join.who not in self._silent}
        if len(responsive) >= self.config.threshold(len(listed)):
            joins = responsive  # a silent member must not block the others
        elif len(joins) < self.config.threshold(len(listed)):
            return False
        self._group = Group(self._mine, listed, tuple(sorted(joins.values(), key=lambda join: join.who)))
        return self._start_phase(dict.fromkeys(self._group.members(), self._group), now)

    def _hand_out(self, group: Group, now: float) -> bool:
        """Send each member the shares that were sealed for it."""
        members = group.members()
        sealed = [reply for who in members if isinstance(reply := self._answers[who], SealedShares)]
        signatures = tuple(reply.signature for reply in sealed)
        boxes = {who: tuple(reply.boxes[place] for reply in sealed) for place, who in enumerate(members)}
        return self._start_phase({who: ForwardedShares(boxes[who], signatures) for who in members}, now)

    def _given(self) -> tuple[MaskedDigest, ...]:
        return tuple(
            reply for _, reply in sorted(self._answers.items()) if isinstance(reply, MaskedDigest) and reply.model
        )

    def _lacks_given(self, now: float) -> bool:
        """Request the missing masked models, and return whether to wait for them."""
        assert self._group is not None
        if not self._lacks(self._given(), self._group):
            return False
        self._ends_at = max(self._ends_at, self._began_at + self.config.work_s)
        return now < self._ends_at

    def _propose(self, now: float) -> bool:
        """Propose only models that the leader has, so that none can be lost with its owner."""
        assert self._group is not None
        if self._lacks_given(now):
            return True
        here = tuple(given for given in self._given() if given.model in self._here)
        if len(here) < self._least(self._group):
            return False
        value = ModelSet(digest_of(self._group), here)
        return self._start_phase(dict.fromkeys(self._group.members(), value), now)

    def _have_opened(self, value: ModelSet, now: float) -> bool:
        assert self._group is not None
        reply = [self._answers.get(who) for who in self._group.members()]
        votes = tuple(vote.signature if isinstance(vote, Vote) else b"" for vote in reply)
        if len(self._answers) < self._least(self._group):
            return False
        return self._start_phase(dict.fromkeys(self._questions, UnmaskRequest(value, votes)), now)

    def _compute(self, asked: UnmaskRequest) -> bool:
        """Recover the secrets from `threshold` shares each.

        If a secret is wrong, a member lied, so try other shares.
        """
        assert self._group is not None
        members, least = self._group.members(), self._least(self._group)
        opened = {
            place: reply.shares
            for place, who in enumerate(members)
            if isinstance(reply := self._answers.get(who), UnmaskShares)
        }
        if len(opened) < least:
            return False
        summed, secrets, chosen = asked.value.names(), list[Share](), sorted(opened)[:least]
        for owner, join in enumerate(self._group.joins):
            for _ in range(MAX_SAMPLES):
                secret = self._masking.secret({place: opened[place][owner] for place in chosen})
                if self._masking.is_secret(join, secret, is_seed=join.who in summed):
                    secrets.append(secret)
                    break
                if len(opened) == least:
                    return False
                draws = {place: self._rng.uniform(0.0, 1.0) for place in sorted(opened)}
                chosen = sorted(sorted(draws, key=draws.__getitem__)[:least])
            else:
                return False
        return self._take(MergeResult(self._group, asked.value, asked.votes, tuple(secrets)), self.own_id)
