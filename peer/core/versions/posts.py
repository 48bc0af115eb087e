"""The posts about versions that each member publishes in its document.

Fields are added only at the end of a struct, so that stored posts and those of the previous release stay readable.
"""

from typing import Annotated, Literal, NamedTuple

import msgspec

from peer.core.marks import Marks, Stamp
from peer.core.messages import Count, Digest
from peer.core.pooling.posts import PoolPost
from peer.core.progress import LossCurve
from peer.core.run.course import Course
from peer.core.run.needs import LastMix, Needs
from peer.core.run.position import Position
from peer.core.sources import Source
from peer.core.versions.buffers import BufferChecksums
from peer.core.versions.log import ProvisionalId, SignedEvaluation
from peer.core.versions.metrics import SiteMetrics
from peer.core.versions.paxos import Vote

MAX_SET_ASIDE = 8  # versions in one post
MAX_AWAITED = 16  # sites in one post

SiteStage = Literal["improving", "unmeasured", "flat", "done"]


class SiteState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a member's training. "flat": it finds that the version after `generation` is due."""

    data: Annotated[Stamp, Source.PUBLIC]  # changes with the content of its data, and with `objections`
    trained: Annotated[Stamp, Source.PUBLIC]  # the data of its last finished round; empty before the first one
    rows: Annotated[Count, Source.SIZE]
    generation: Annotated[Count, Source.PUBLIC]
    settings: Annotated[Stamp, Source.PUBLIC]  # that it trains with
    stage: Annotated[SiteStage, Source.PUBLIC]
    settled: Annotated[Stamp | None, Source.PUBLIC] = (
        None  # the `Survey.period` in which the loss is flat, or empty; None: stored by version 0.4.0
    )
    has_contributed: Annotated[bool, Source.PUBLIC] = True  # a model has kept some of its local steps
    objections: Annotated[Count, Source.PUBLIC] = (
        0  # how often it has woken the swarm, because a version served it badly
    )
    content: Annotated[Stamp, Source.PUBLIC] = b""  # the content behind `data`, which a restored device recognises
    has_only_nan: Annotated[bool, Source.TRAINING_ERROR] = False  # all its local steps since the last version failed
    broken: Annotated[Marks, Source.MODEL] = frozenset()  # members whose models `method.max_change` leaves out here
    sound: Annotated[Marks, Source.MODEL] = frozenset()  # itself, and the other members whose models it has judged
    left_out: Annotated[tuple[tuple[int, str], ...], Source.MODEL] = ()  # marks, each with a `WeightLossCause`


class ModelOffer(msgspec.Struct, frozen=True, array_like=True):
    """A member's models for the version that follows `generation`."""

    generation: Annotated[Count, Source.PUBLIC]
    round: Annotated[Count, Source.PUBLIC]
    newest: Annotated[Digest, Source.MODEL]
    best: Annotated[Digest, Source.MODEL]
    mixed: Annotated[Marks, Source.MODEL] = frozenset()  # neighbours whose models it has mixed lately
    rejected: Annotated[Marks, Source.MODEL] = frozenset()  # neighbours whose models its mixing rule has dropped


class Candidates(msgspec.Struct, frozen=True, array_like=True):
    """The leader's merges of the newest models, and perhaps of the best and the joint ones. They must beat `parent`."""

    generation: Annotated[Count, Source.PUBLIC]
    models: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=3), Source.MODEL]
    parent: Annotated[Digest | None, Source.MODEL] = None
    awaited: Annotated[Marks, Source.PUBLIC] = frozenset()  # the members keep the models for these lost sites


class JointModel(msgspec.Struct, frozen=True, array_like=True):
    """A member's last model that all sites have trained. The rounds from `round` on have lacked the `missing` ones."""

    generation: Annotated[Count, Source.PUBLIC]
    data: Annotated[Stamp, Source.PUBLIC]  # as in its `SiteState`
    round: Annotated[Count, Source.PUBLIC]
    model: Annotated[Digest, Source.MODEL]
    missing: Annotated[Marks, Source.PUBLIC] = frozenset()


class OpenChoice(msgspec.Struct, frozen=True, array_like=True):
    """The candidates for the version after `generation`. A member keeps them until the `awaited` sites judge them."""

    generation: Annotated[Count, Source.PUBLIC]
    inputs: Annotated[Stamp, Source.PUBLIC]  # as in `Survey`
    models: Annotated[tuple[Digest, ...], msgspec.Meta(min_length=1, max_length=3), Source.MODEL]
    awaited: Annotated[Marks, Source.PUBLIC]


class Approval(msgspec.Struct, frozen=True, array_like=True):
    """Under a robust rule, the models that a member would accept as the version after `generation`."""

    generation: Annotated[Count, Source.PUBLIC]
    models: Annotated[tuple[Digest, ...], Source.PUBLIC] = ()
    distrusted: Annotated[Marks, Source.PUBLIC] = frozenset()  # leaders that had no such candidate


class FounderOrder(msgspec.Struct, frozen=True, array_like=True):
    """A founder's newest order: to return to version `number`, or with 0 to finish `generation`."""

    at: Annotated[Count, Source.PUBLIC]
    generation: Annotated[Count, Source.PUBLIC]
    number: Annotated[Count, Source.PUBLIC] = 0
    model: Annotated[Digest | None, Source.PUBLIC] = None  # of that version, because another branch may have its number


class SetAside(msgspec.Struct, frozen=True, array_like=True):
    """The newest versions of a branch that this member has given up, by their numbers."""

    at: Annotated[Count, Source.PUBLIC]
    models: Annotated[tuple[tuple[Count, Digest], ...], msgspec.Meta(max_length=MAX_SET_ASIDE), Source.PUBLIC]


class VoterOrder(msgspec.Struct, frozen=True, array_like=True):
    """A founder's order that the `lost` voters do not count. It ends with the next change of the voters."""

    voters_since: Annotated[Count, Source.PUBLIC]  # as in `VersionLog`
    lost: Annotated[Marks, Source.PUBLIC]


class FirstWeights(msgspec.Struct, frozen=True, array_like=True):
    """The weights with which a member's script has begun. The member keeps their file until the first version."""

    model: Annotated[Digest, Source.MODEL]
    rounded: Annotated[bytes, Source.MODEL] = b""  # the tensors that it has taken from a file in half precision


class RunState(msgspec.Struct, frozen=True, array_like=True):
    """The failures of a member's run, and the newest version for which it needs no other member any more."""

    generation: Annotated[Count, Source.PUBLIC] = 0
    model: Annotated[Digest | None, Source.MODEL] = None
    keeps_failing: Annotated[bool, Source.PUBLIC] = False  # its trainer fails repeatedly, without progress
    has_script_failed: Annotated[bool, Source.PUBLIC] = False  # in the lines after its loop
    only_measures: Annotated[bool, Source.PUBLIC] = False
    lacks_samples: Annotated[bool, Source.PUBLIC] = False  # it was expected to train, and its script has `samples=0`


class ScriptRun(msgspec.Struct, frozen=True, array_like=True):
    """The run of a member's script (`peer.core.versions.runs`)."""

    attempt: Annotated[Stamp, Source.PUBLIC] = b""  # random; empty for the member's first script
    number: Annotated[Count, Source.PUBLIC] = 0  # of the run that this attempt belongs to
    first_version: Annotated[Count, Source.PUBLIC] = 0  # versions with lower numbers are from earlier runs
    is_waiting: Annotated[bool, Source.PUBLIC] = False  # a later attempt has no run yet
    asked_at: Annotated[Count, Source.PUBLIC] = 0  # the start of that wait
    round: Annotated[Count, Source.PUBLIC] = 0  # at that time
    answered_at: Annotated[Count, Source.PUBLIC] = 0  # the newest `asked_at` of all members
    is_in_loop: Annotated[bool, Source.PUBLIC] = False  # its answer


class MemberPosts(NamedTuple):
    """The parts of one member's document that concern versions."""

    name: str = ""
    vote: Vote | None = None
    site: SiteState | None = None
    curve: LossCurve | None = None
    offer: ModelOffer | None = None
    candidates: Candidates | None = None
    evaluations: tuple[SignedEvaluation, ...] = ()  # with valid signatures
    joint: JointModel | None = None
    open_choice: OpenChoice | None = None
    approval: Approval | None = None
    provisional: ProvisionalId | None = None
    order: FounderOrder | None = None
    voter_order: VoterOrder | None = None
    rollback: FounderOrder | None = None  # the newest order of that kind, because `order` may have replaced it
    set_aside: SetAside | None = None
    script_run: ScriptRun | None = None
    start: FirstWeights | None = None
    run: RunState | None = None  # None: not posted yet
    position: Position | None = None
    course: Course | None = None
    buffers: BufferChecksums | None = None
    pool: PoolPost | None = None
    metrics: SiteMetrics | None = None
    needs: Needs | None = None
    last_mix: LastMix | None = None
