"""The largest posts, statements and figures pass the checks of other members, alone and in a full document."""

import contextlib
import functools
import itertools
import random
from types import SimpleNamespace
from typing import get_args, get_type_hints

import pytest
from msgspec.structs import astuple, replace

from peer.admission import statements
from peer.core.messages import Grant, Grants
from peer.core.pooling.posts import MAX_FORM, MAX_NAME_BYTES
from peer.core.rounds.influence import WeightLossCause
from peer.core.run.needs import MAX_SITES
from peer.core.versions.log import MAX_VOTERS
from peer.core.versions.metrics import MAX_METRICS, SiteMetrics, fitting
from peer.core.versions.posts import MemberPosts
from peer.errors import StateError
from peer.evaluation.histograms import MAX_CLASSES, NUM_BINS, Histogram
from peer.evaluation.metrics import COMMON, Sums
from peer.identity import verify
from peer.state import member_report
from peer.state.documents import MAX_DOCUMENT_BYTES, document_bytes
from peer.state.held_out import SoloModel
from peer.state.member_report import MemberReport
from peer.state.room import fitted, room_for_evaluations
from peer.state.schema import MAX_PACKED_LENGTH, MetricValue, OfferedModel, as_text
from peer.status.device import GainStatus
from peer.status.site_figures import MAX_GROUPS, AnswerGroup, SetFigures, SiteFigures
from peer.versions import merging, posts, site, start
from peer.versions.evaluating import ModelEvaluator
from peer.versions.ledger import figures_in
from tests.limits.largest import largest
from tests.state.authors import SWARM, Author
from tests.wording import mentions

AT = 2**52
CANDIDATES = (*posts.EVALUATIONS, posts.PARENT_EVALUATION)


class Device:
    """Writes by the rules for room. `Author` applies the checks of the other members."""

    def __init__(self, num_members=2):
        self.author = Author("a")
        self.num_members = num_members
        self.evaluator = ModelEvaluator(self.author.identity, SWARM, None, None, None)

    @property
    def entries(self):
        return self.author.documents.entries(self.author.key)

    def write(self, changes):
        self.author.write(fitted(self.entries, changes, self.num_members), is_checkpoint=True, at=2 * AT)

    def post(self, named):
        self.write({posts._key(name): posts._packed(post) for name, post in named.items()})
        assert {name: posts._post(self.entries, name, type(post)) for name, post in named.items()} == named

    def evaluate(self, figures, names):
        room_bytes = (room_for_evaluations(self.entries) - posts.SPARE_BYTES) // len(names)
        signed = self.evaluator.signed(bytes(32), figures, room_bytes)
        self.post(dict.fromkeys(names, signed))
        assert verify(self.author.key, signed.signed_part(SWARM), signed.signature)
        assert (signed.loss, signed.rows) == (figures.main.loss, figures.main.rows)
        return figures_in(signed.figures)

    def report(self, rng):
        state = SimpleNamespace(planned_entries=self.entries, own_entries=self.entries, timestamp=lambda: AT)
        fixed = member_report._fixed_report(state, "\N{BIRD}" * 64)
        self.write({**fixed, **member_report._current_report(state, largest_report(rng))})
        later = [getattr(member_report, name) for name in ("SAMPLES", "STEP_S", "TRANSFER_S", "RELAYED", "NO_MOMENTUM")]
        self.write(dict.fromkeys(later, as_text(MetricValue(10**9, 0.125))))
        assert self.entries.keys() >= set(later)

    def ban_until_full(self, rng):
        for number in itertools.count():
            self.write(statements.vote_to_ban(f"{number:052}", "r" * rng.randint(0, 64), AT, None, "n" * 64))


def largest_report(rng):
    counts = tuple(rng.randrange(10 ** rng.randint(1, 7)) for _ in range(NUM_BINS))
    sums = rng.choice([Sums("r2", (1 / 3, 2 / 3, 4 / 3, 1e9)), Sums("mean", (1 / 3, 1e9))])
    models = [SoloModel(f"{number:059}", 10**9) for number in range(member_report.MAX_ALONE)]
    given = {
        "device": "cuda:15",
        "snapshot": ("c" * 59, OfferedModel(10**9, 10**12)),
        "standings": {rng.randbytes(26).hex(): rng.random() for _ in range(100)},
        "held_out": sums,
        "alone": models[0],
        "alone_here": dict.fromkeys(models, sums),
        "log_loss": rng.choice([1 / 3, float("inf"), float("nan")]),
        "histograms": (Histogram(0, counts, counts),) * rng.choice([1, 3, MAX_CLASSES]),
    }
    return largest(MemberReport, rng, {f"MemberReport.{name}": value for name, value in given.items()})


def marks_of_members(rng, num_members, limit):
    return frozenset(rng.sample(range(2**31, 2**32), min(limit, num_members)))


def largest_posts(rng, num_members):
    marks = functools.partial(marks_of_members, rng, num_members)
    cause = max((one.value for one in (*site.PUBLISHED_CAUSES, WeightLossCause.INVALID)), key=len)
    stamps = [
        "LossCurve.period",
        "JointModel.data",
        "OpenChoice.inputs",
        *(f"SiteState.{one}" for one in ("data", "trained", "settings", "settled", "content")),
    ]
    given = {
        **dict.fromkeys(stamps, bytes(8)),
        "PoolCall.name": "n" * MAX_NAME_BYTES,
        "PoolCall.form": "f" * MAX_FORM,
        "ScriptRun.attempt": bytes(8),
        "SiteState.broken": frozenset(),
        "SiteState.sound": marks(site.MAX_VERDICTS),
        "SiteState.left_out": tuple((mark, cause) for mark in marks(site.MAX_LEFT_OUT)),
        "ModelOffer.mixed": marks(merging.MAX_NEIGHBOURS),
        "ModelOffer.rejected": frozenset(),
        **dict.fromkeys(["Candidates.awaited", "JointModel.missing", "OpenChoice.awaited"], marks(merging.MAX_AWAITED)),
        "Approval.models": (bytes(32),) * merging.MAX_APPROVED,
        "Approval.distrusted": marks(merging.MAX_DISTRUSTED),
        "VoterOrder.lost": marks(MAX_VOTERS),
        "FirstWeights.rounded": bytes(start.MAX_ROUNDED_BYTES),
    }
    others = ("name", "evaluations", "metrics")  # the last two share the room that is left
    kinds = {name: kind for name, kind in get_type_hints(MemberPosts).items() if name not in others}
    return {getattr(posts, name.upper()): largest(get_args(kind)[0], rng, given) for name, kind in kinds.items()}


def largest_figures(rng, num_members):
    texts = {f"GainStatus.{name}": "x" * rng.choice([30, 3000]) for name in ("alternative", "metric", "data")}
    words = {"SiteFigures.missing_idea": "momentum", "SiteFigures.script_flaw": "x" * 16}
    words["SiteFigures.statistics_flaw"] = "unmixed statistics"
    sites = {f"SiteFigures.{name}": marks_of_members(rng, num_members, MAX_SITES + 1) for name in ("released", "ended")}
    sums = {"SetFigures.sums": Sums("r2", (1.5, 2.5, 9.5, 100.0))}
    return largest(SiteFigures, rng, texts | words | sites | sums)


def table_figures(rng, rows, scale):
    count = rows // MAX_GROUPS
    groups = tuple(AnswerGroup(count, *(count * scale * rng.random() for _ in range(3))) for _ in range(MAX_GROUPS))
    one = SetFigures("accuracy", 0.9, 0.3, rows, Sums("mean", (0.9 * rows, float(rows))), 0.01, 0.8, 2, groups)
    gain = GainStatus(together=0.9, alone=0.8, rows=rows, alternative="logistic regression", metric="AUC", data=COMMON)
    software = {"Murmuration": "0.10.0", "Python": "3.11.14", "PyTorch": "2.13.0+cu130"}
    return SiteFigures(one, one, gain, 10**7, software=software)


@pytest.mark.parametrize("rows", [600, 50_000, 10**7])
@pytest.mark.parametrize("scale", [1e-12, 1.0, 1e20])
def test_a_table_with_a_test_set_keeps_all_its_groups(rows, scale):
    assert MAX_PACKED_LENGTH == 2048, "older members enforce it"
    figures = table_figures(random.Random(rows), rows, scale)
    found = Device().evaluate(figures, CANDIDATES)
    for one in (found.held_out, found.common):
        assert replace(one, groups=figures.main.groups) == figures.main
        expected = [pytest.approx(astuple(group), rel=1e-7, abs=0) for group in figures.main.groups]
        assert list(map(astuple, one.groups)) == expected
    assert found.gain == figures.gain


def test_sums_beyond_float32_are_joined_and_not_cut():
    figures = table_figures(random.Random(1), 2000, 1e60)
    groups = Device().evaluate(figures, CANDIDATES).main.groups
    assert [group.count for group in groups] == [200] * 10
    assert groups[0].answers == sum(group.answers for group in figures.main.groups[:2])


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(("seed", "num_members"), list(enumerate([1, 2, 3, 12, 32, 100, MAX_VOTERS, 1024])))
def test_all_posts_fit_after_the_other_writers_have_filled_the_document(seed, num_members):
    rng = random.Random(seed)
    device = Device(num_members)
    named = largest_posts(rng, num_members)
    device.post({posts.VOTE: named[posts.VOTE]})
    device.report(rng)
    device.evaluate(table_figures(rng, 50_000, 1.0), [posts.LATE_EVALUATION])
    values = fitting({f"{number:064}": 1 / 3 for number in range(MAX_METRICS)})
    device.post({posts.METRICS: SiteMetrics(1, bytes(32), values, values)})
    with pytest.raises(StateError) as caught:
        device.ban_until_full(rng)
    assert mentions(str(caught.value), "full … swarm unban")
    lasting = {key: text for key, text in device.entries.items() if key[0] == "bans"}
    assert len(lasting) > 40
    for name in rng.sample(sorted(named), len(named)):
        device.post({name: named[name]})
        device.report(rng)
    for names in (CANDIDATES, [posts.LATE_EVALUATION], CANDIDATES):
        assert device.evaluate(largest_figures(rng, num_members), names).has_unmatched_rows, "it affects the choice"
    assert lasting.items() <= device.entries.items()


def test_a_swarm_without_versions_reserves_no_room_for_posts():
    device = Device()
    with contextlib.suppress(StateError):
        device.ban_until_full(random.Random(1))
    assert document_bytes(device.entries) > MAX_DOCUMENT_BYTES - 400


def test_the_largest_statements_are_accepted():
    rng = random.Random(1)
    peer = Author("b").identity.peer_id
    grants = largest(Grants, rng)
    guests = [largest(Grant, rng) for _ in range(statements.MAX_PIECES * statements.PIECE)]
    device = Device()
    device.write(statements.publish_grants({peer: grants}) | statements.record_use(grants[-1], peer))
    device.write(statements.vote_to_ban(peer, "\N{BIRD}" * 64, AT, guests, "\N{BIRD}" * 64))
    device.write(statements.announce_move("t" * statements.MAX_REVISION, AT))
    found = statements.statements_in(device.entries)
    assert (found.allowed, len(found.guests[peer])) == ({peer: grants}, len(guests))
