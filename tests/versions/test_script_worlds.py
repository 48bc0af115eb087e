"""After random faults of scripts and sites, each run with `--until-done` ends with one version or a named failure.

The cores make all decisions. All sites see the same posts and log, because `test_paxos.py` tests their agreement.
"""

import math
import random

import pytest
from msgspec.structs import replace

from peer.core.marks import marks_of
from peer.core.run.roll import MixSites, Roll
from peer.core.versions.choice import best_candidate, contributors, version_entry
from peer.core.versions.failures import REPEATED, FailedStarts, FailureCount, Withdrawal
from peer.core.versions.joint import joint_models, missing_sites
from peer.core.versions.log import Provisional, ProvisionalId, SignedEvaluation, Version, VersionLog
from peer.core.versions.paxos import LeaderBallot, Vote
from peer.core.versions.planning import VersionPlanner
from peer.core.versions.posts import Candidates, JointModel, MemberPosts, ModelOffer, RunState, SiteState
from peer.core.versions.survey import Survey
from peer.versions.completion import START_WAIT_S, Completion, LocalRun, RunEnd, failing_members

ROUNDS, TICK_S, PATIENCE_S = 20, 10.0, 30.0
NEWEST, JOINT = b"n" * 32, b"w" * 32
PASSING = ("none", "crash", "early end", "outage")
LASTING = ("lost", "absent", "fails before join", "fails at a step")


class Site:
    """Its fault comes in round `at`."""

    def __init__(self, name, fault, rng):
        self.name, self.fault, self.at = name, fault, rng.randrange(2, ROUNDS)
        self.posts = MemberPosts(name)
        self.failures, self.withdrawal, self.completion = FailureCount(), Withdrawal(), Completion(name, 0.0)
        self.online_at = math.inf if fault == "absent" else 0.0
        self.up_at = rng.uniform(0, 50)
        self.steps, self.has_ended, self.end = 0, False, None

    def post(self, **posts):
        self.posts = self.posts._replace(**posts)

    def run_script(self, round, now, rng):
        """Take the step of `round`, which is None before the start."""
        fault = self.fault if self.fault == "fails before join" or (round or 0) >= self.at else "none"
        if fault in ("crash", "outage"):
            self.at = math.inf
        if fault == "crash" or fault.startswith("fails"):
            self.failures.note(self.steps, 1)
            self.up_at = now + rng.uniform(1, 60)
        elif fault in ("lost", "outage"):
            self.online_at = now + rng.uniform(10, 500) if fault == "outage" else math.inf
        else:
            self.post(site=self.posts.site or SiteState(b"data", b"", 100, 0, b"", "unmeasured", b""))
            self.has_ended = fault == "early end" or round == ROUNDS
            self.steps += round is not None and not self.has_ended
            self.failures.note(self.steps, 0)


class World:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        names = "ABCDE"[: rng.randint(2, 5)]
        self.sites = {name: Site(name, rng.choice(PASSING * 3 + LASTING), rng) for name in names}
        self.log, self.planner, self.starts = VersionLog("A"), VersionPlanner(0.0), FailedStarts()
        self.roll, self.num_mixes = Roll(), 0
        self.now, self.round, self.joint = 0.0, None, None

    @property
    def online(self):
        return [site for site in self.sites.values() if site.online_at <= self.now and site.end is None]

    @property
    def gap(self):
        return self.roll.gap(0)

    def survey(self):
        online = frozenset(site.name for site in self.online)
        learners = frozenset(site.name for site in self.online if not site.withdrawal.is_withdrawn)
        posts = {name: site.posts for name, site in self.sites.items()}
        return Survey(self.log, posts, online, learners, frozenset(), ["A"], b"", False)

    def play(self):
        sound = [site for site in self.sites.values() if site.fault in PASSING]
        while not all(site.end for site in sound):
            self.now += TICK_S if self.now < 2000 else 50 * TICK_S
            assert self.now < 2 * START_WAIT_S, "the run never ends"
            for step in (self.train, self.report, self.take_part, self.lead, self.complete):
                step(self.survey())
        return sound

    def train(self, survey):
        for site in self.online:
            if site.up_at <= self.now:
                site.run_script(self.round, self.now, self.rng)
            site.withdrawal.note(site.failures.number, self.now, is_up=site.up_at <= self.now)
        given_up = self.starts.count(failing_members(survey) - survey.learners, self.now)
        if self.round is None:
            self.round = 0 if len(survey.training) + given_up >= len(self.sites) else None
            return
        mix, self.num_mixes = self.num_mixes, self.num_mixes + 1
        for name in survey.training:
            self.roll.steps.note(name, mix, self.sites[name].steps)
        self.roll.note_mix(MixSites("A", range(mix, mix + 1), survey.training.keys(), survey.training.keys()))
        if self.roll.begins_gap(mix):
            self.joint = JointModel(self.log.generation, b"data", self.round, JOINT)
        self.round = min(ROUNDS, self.round + 1)

    def report(self, survey):
        log = self.log
        is_done = all(self.sites[name].has_ended for name in survey.training)
        joint = replace(self.joint, missing=marks_of(self.gap.missing)) if self.gap.length else None
        for site in self.online:
            run = replace(site.posts.run or RunState(), keeps_failing=site.failures.number >= REPEATED)
            site.post(run=run if survey.has_news else replace(run, generation=log.generation, model=log.newest.model))
            site.post(vote=Vote(len(log), log.head, LeaderBallot(1, min(survey.training, default="A"))))
            if site.steps:
                stage = "done" if is_done else "unmeasured"
                site.post(site=replace(site.posts.site, trained=b"data", generation=log.generation, stage=stage))
                site.post(joint=joint, provisional=log.provisional_id)

    def take_part(self, survey):
        """Only the missing sites prefer the joint model. Some sites are slow."""
        self.planner.note(survey, self.now, PATIENCE_S)
        for site in self.online:
            if self.planner.reason is None:
                site.post(offer=None, candidates=None)
            elif site.has_ended and self.rng.random() < 0.9:
                site.post(offer=ModelOffer(self.log.generation, ROUNDS, NEWEST, NEWEST))
                losses = {NEWEST: 1.0 if site.name in self.gap.missing else 0.1, JOINT: 0.2}
                if signed := tuple(SignedEvaluation(site.name, model, losses[model]) for model in survey.candidates):
                    site.post(evaluations=signed, open_choice=survey.choice_to_keep or site.posts.open_choice)

    def lead(self, survey):
        if survey.has_majority and (entry := self.planner.upkeep_entry(survey)):
            self.log.append(self.rng.randbytes(32), entry)
        elif self.planner.reason is None or not self.planner.has_offers(survey):
            return
        elif survey.leader and not survey.candidates:
            models = (NEWEST, JOINT) if survey.open_choice or joint_models(survey) else (NEWEST,)
            lost = () if survey.open_choice else missing_sites(survey) - survey.offers.keys()
            self.sites[survey.leader].post(candidates=Candidates(self.log.generation, models, None, marks_of(lost)))
        elif self.planner.has_evaluations(survey):
            self.add_version(survey, best_candidate(survey, survey.candidates))

    def add_version(self, survey, model):
        log, members = self.log, contributors(survey, survey.offers)
        number = log.next_number if survey.has_majority else 0
        entry = version_entry(survey, Version(number, model, model, 4, ROUNDS, 0, self.planner.reason, False, members))
        if number:
            log.append(self.rng.randbytes(32), entry)
        else:
            name = ProvisionalId(log.generation, int(self.now), model, model)
            log.set_provisionals([Provisional(name, entry.version, entry.coverage, entry.evaluations)])

    def complete(self, survey):
        """The failing sites run without `--until-done`, so they stay online."""
        version = None if survey.has_news else self.log.newest
        end = version and RunEnd("success" if version.number else "failure", f"{version.title}.")
        for site in self.online:
            if site.fault in PASSING:
                local = LocalRun(awaits_start=self.round is None, is_idle=site.has_ended, version=end)
                site.end = site.completion.end(survey, local, self.now)


def check(seed):
    world = World(seed)
    sound = world.play()
    faults = {site.fault for site in world.sites.values()}
    assert len({site.end.says.partition(".")[0] for site in sound if site.end.result == "success"}) <= 1
    for site in sound:
        causes = ("provisional", "too few members", "No version can be agreed without", "each start has failed")
        assert site.end.result == "success" or any(cause in site.end.says for cause in causes)
        assert site.end.result == "success" or not faults.issubset(PASSING)
    if 2 * len(sound) > len(world.sites) and "absent" not in faults:
        assert world.log.default is not None, "a minority has blocked the version"
    if faults.issubset(PASSING):
        assert world.log.default.model == (JOINT if world.gap.length else NEWEST)


@pytest.mark.parametrize("seed", range(60))
def test_each_run_ends_with_one_version_or_a_named_failure(seed):
    check(seed)


@pytest.mark.parametrize(
    ("core", "name", "broken"), [(Withdrawal, "note", lambda *_, **__: None), (Survey, "open_choice", None)]
)
def test_these_worlds_expose_a_missing_rule(monkeypatch, core, name, broken):
    monkeypatch.setattr(core, name, broken)
    with pytest.raises(AssertionError):
        list(map(check, range(60)))
