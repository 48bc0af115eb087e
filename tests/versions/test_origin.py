"""The description of a version has only the settings in effect, and a paragraph that fits its task and protocol."""

import math
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import astuple, replace

from aggregation.features import Feature
from peer.config.features import features_of
from peer.config.in_effect import settings_in_effect
from peer.config.swarm_file import PrivacySettings, canonical
from peer.core.versions.log import Contributor, LogEntry, SignedEvaluation, Version
from peer.core.versions.metrics import SiteMetrics
from peer.export.card import Provenance, _readme
from peer.planning.plan import SwarmRequest, plan_swarm
from peer.status.site_figures import SetFigures, SiteFigures
from peer.status.stints import OptimizerDescription, ScriptDescription, Stint
from peer.versions.ledger import Ledger, SavedMetrics, SavedVersions
from peer.versions.origin import JobFacts, commands_of, exported, origin_of
from peer.versions.report.exchange import FEATURES
from peer.versions.report.methods import methods_paragraph
from peer.versions.report.version_page import VersionPage
from tests.node.version_worlds import identity_of
from tests.wording import mentions

HOSTILE = "<img src=x>[a](b)"
SCORE = SetFigures("accuracy", 0.9, 0.1, 0)
JOB = JobFacts(name="wide", id="1d", command=("python", "a.py", "{data}", "--key=abc"), sha256={"conf/a.yaml": "cd34"})
WITH_ADAM = {"hops": 1, "weights by rows": 1, "method.script_momentum": 0.3, "method.squares_every": 4}


def swarm_of(task="script", **request):
    request = SwarmRequest(name="team", task=task, start_members=3, **request)
    return plan_swarm(request).founded_by(identity_of(0, 0).peer_id, request).swarm


def saved_with(swarm, models="a", stints=(), metrics=()):
    """Return versions of two sites. The digest of each entry is its number."""
    entries = []
    for number, model in enumerate(models, 1):
        sites = (Contributor("A", "north", 300, 0.75, True), Contributor("B", "south", 100, 0.25, True))
        version = Version(number, model.encode() * 32, bytes(32), 1, 5 * number, 1, "finish", False, sites)
        version = msgspec.structs.replace(version, settings=canonical(swarm))
        figures = (msgspec.msgpack.encode(SiteFigures(SCORE, steps=steps * number)) for steps in (30, 10))
        signed = tuple(SignedEvaluation(peer, version.model, figures=next(figures)) for peer in "AB")
        entry = LogEntry(entries[-1][0] if entries else b"", ("A",), version, evaluations=signed)
        entries.append((bytes([number]), msgspec.msgpack.encode(entry)))
    ledger = Ledger(tuple(entries), stints=stints, metrics=metrics)
    return SavedVersions(Path("missing"), ledger.log("A"), ledger)


def stint_of(base, first_round, *words):
    adam = OptimizerDescription("AdamW", ({"lr": 0.0, "initial_lr": 0.001, "amsgrad": False},))
    script = ScriptDescription(("python", *words), words[0], "ab12", 1, (adam,))
    return Stint(base, first_round, 0, script, {"torch": "2.5"}, {}, 1000)


def paragraph(saved, job=None):
    return methods_paragraph(saved, saved.current, origin_of(saved, saved.current, job), "north", "ε = 3")


def test_a_script_has_only_the_features_that_it_has_used():
    swarm = swarm_of()
    with_sgd = settings_in_effect(swarm, {"method.max_growth": 2.0})
    unused = {"method.step", "method.batch_size", "method.changes", "method.squares_packed", "privacy.clip"}
    assert unused.isdisjoint(with_sgd)
    assert with_sgd["method.max_growth"] == 2.0
    with_adam = settings_in_effect(swarm, {"method.squares_every": 4.0, "method.script_momentum": 0.5})
    assert repr([with_adam[f"method.{name}"] for name in ("squares_every", "script_momentum")]) == "[4, 0.5]"
    assert "method.squares_packed" not in with_adam


def test_another_task_has_its_step_and_no_settings_of_scripts_or_other_protocols():
    settings = settings_in_effect(swarm_of("digits-mlp", method="modest"))
    assert {"method.step", "method.batch_size"} <= settings.keys()
    assert {"method.script_fit", "rounds.repeats", "rounds.quorum"}.isdisjoint(settings)


def test_a_version_has_the_commands_that_made_its_model():
    stale = stint_of(b"", 5, "stale.py")  # it began after version 1, before this device had learned of that
    stints = (stint_of(b"", 0, "a.py"), stint_of(b"", 2, "b.py"), stale, stint_of(b"\1", 5, "no-better.py"))
    saved = saved_with(swarm_of(), "aab", stints)
    first, second, third = saved.log.versions.values()
    assert commands_of(saved, first) == commands_of(saved, second) == ("python a.py", "python b.py")
    assert origin_of(saved, second).sent_bytes == 2000
    assert commands_of(saved, third) == ()
    assert "for version 1" in dict(origin_of(saved, third).facts(3))["this site"]


def test_a_jobs_submitter_has_the_command_and_the_hashes():
    saved = saved_with(swarm_of())
    facts = dict(origin_of(saved, saved.current, JOB).facts(1))
    assert facts.pop("command") == "python a.py '{data}' '--key=***'"
    assert (facts.pop("job"), facts.pop("SHA-256 of conf/a.yaml")) == ("wide, with the id 1d", "cd34")
    assert list(facts) == ["this site"]


def test_report_and_readme_have_no_folders_and_keep_a_command_as_text():
    swarm = swarm_of()
    saved = saved_with(swarm, stints=(stint_of(b"", 0, HOSTILE, "/home/ann/rows.csv"),))
    page = VersionPage(saved, saved.current, swarm, "A").html([], [])
    origin = exported(origin_of(saved, saved.current))
    readme = _readme(Provenance(swarm="team", swarm_id="", round=5, form="onnx", version=1, origin=origin), [])
    for text in (page, readme):
        assert mentions(
            text, "img src=x … .../rows.csv … ab12 … AdamW; lr = 0; … torch 2.5 … 1,000 bytes … method.mixer"
        )
        assert not any(word in text for word in ("<img src=x", "/home/ann", "sgd", "amsgrad"))
    assert "[a](b)" not in readme
    assert "membership." not in readme
    assert "/home/ann" in commands_of(saved, saved.current)[0]


def test_the_paragraph_of_a_script():
    stints = (stint_of(b"\1", 5, "a.py"),)
    assert mentions(
        paragraph(saved_with(swarm_of(), "ab", stints)),
        "2 sites, on 400 training samples … (version 1) … At north … AdamW (base learning rate 0.001) … 20 to 60 local "
        "steps, including … in rounds … weights of 25 to 75 % … accuracy 90.0 % in the unweighted mean of the sites",
    )


def test_the_paragraph_has_the_guarantee_of_a_swarm_with_noise():
    swarm = msgspec.structs.replace(swarm_of("digits-mlp", method="d-psgd"), privacy=PrivacySettings(noise=1.0))
    assert "differential privacy: ε = 3" in paragraph(saved_with(swarm))


def test_the_paragraph_has_a_site_that_was_lost_before_the_merge():
    saved = saved_with(swarm_of())
    sites = (*saved.current.contributors, Contributor("C", "west", 200, 0.0, False))
    version = msgspec.structs.replace(saved.current, model=b"z" * 32, contributors=sites)
    text = methods_paragraph(saved, version, origin_of(saved, version), "north", "")
    assert mentions(text, "2 sites, on 400 … One further site was offline")


@pytest.mark.parametrize(
    ("asked", "said", "unsaid"),
    [
        ({"method": "modest"}, "a sample of the sites", "graph"),
        ({"method": "ad-psgd"}, "asynchronously", "rounds"),
        ({"settings": {"protocol.group": True, "protocol.secret": True, "rounds.total": 5}}, "secure", "exchanged"),
    ],
)
def test_the_paragraph_follows_the_protocol(asked, said, unsaid):
    text = paragraph(saved_with(swarm_of("digits-mlp", **asked)))
    assert said in text
    assert unsaid not in text


def test_the_paragraph_names_only_the_features_that_ran_at_a_site_and_at_the_submitter():
    with_adam = saved_with(swarm_of(), stints=(replace(stint_of(b"", 0, "a.py"), features=WITH_ADAM),))
    with_sgd = saved_with(swarm_of(), stints=(replace(stint_of(b"", 0, "a.py"), features={"hops": 1}),))
    words = "in 5 rounds … averaged their models, weighted by … momentum of 0.3 … Every 4 rounds … second moments"
    assert mentions(paragraph(with_adam), words)
    assert mentions(paragraph(saved_with(swarm_of()), replace(JOB, features=WITH_ADAM)), words)
    assert not any(word in paragraph(with_sgd) for word in ("moment", "four bits", "last two"))
    assert "no record of the momentum" in paragraph(saved_with(swarm_of()), JOB)


def test_each_feature_that_changes_the_result_has_a_sentence():
    names = {one.name for one in astuple(features_of(swarm_of())) if isinstance(one, Feature)}
    assert names - FEATURES.keys() == {"hops", "weights by rows", "rounds.leaves"}


@pytest.mark.parametrize(
    ("method", "words"),
    [("monna", "mixing rule “nna” (f = … running mean over about 8"), ("sgp", "algorithm “push-sum”")],
)
def test_the_paragraph_has_the_parts_of_another_method(method, words):
    assert mentions(paragraph(saved_with(swarm_of("digits-mlp", method=method))), words)


def test_a_jobs_settings_have_the_momentum_in_effect_and_no_members():
    saved = saved_with(swarm_of())
    reported = {"method.script_momentum": 0.8, "method.squares_every": math.inf, "seed": 7.0}
    settings = origin_of(saved, saved.current, replace(JOB, features=reported)).settings
    assert (settings["method.script_momentum"], settings["seed"]) == (1 - 0.75**2 - 0.25**2, swarm_of().seed)
    assert {"method.changes", "method.squares_every", "membership.admission", "membership.founder"}.isdisjoint(settings)


def test_the_paragraph_has_the_test_figures_and_keeps_an_external_site_apart():
    metrics = tuple(
        SavedMetrics(peer, peer, SiteMetrics(1, b"a" * 32, test=(("accuracy", value),), is_external=peer == "C"))
        for peer, value in zip("ABC", (0.8, 0.6, 0.5), strict=True)
    )
    text = paragraph(saved_with(swarm_of(), metrics=metrics))
    assert mentions(text, "test sets, it had accuracy 70.0 % … external site … accuracy 50.0 %")
