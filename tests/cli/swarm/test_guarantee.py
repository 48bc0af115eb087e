"""`--epsilon` in `swarm new`, and the commands that could spend a budget twice."""

import shutil
from pathlib import Path

import pandas as pd
import pytest

from peer.cli.main import EXIT_CONFIG
from peer.config.changes import can_change
from peer.config.reading import read_swarm_file
from peer.config.template import change_setting
from peer.store.privacy_ledger import PrivacyLedger
from tests.cli.clinic import FOUND, LISTEN
from tests.cli.conftest import Says
from tests.train.private.sites import HEART
from tests.wording import mentions

NEW = ("swarm", "new", "ada", "--data", "heart.csv", "--epsilon", "3", "-y", *LISTEN)


@pytest.fixture
def heart(clinic: Says) -> Says:
    shutil.copy(HEART / "cleveland.csv", "heart.csv")
    return clinic


def test_settings_from_the_data_need_a_declaration(heart: Says) -> None:
    assert mentions(heart(*NEW, code=EXIT_CONFIG), "does not cover these settings … --public-schema")
    assert not Path("ada").exists()
    shown = heart(*NEW, "--public-schema")
    swarm = read_swarm_file(Path("ada/swarm.toml"))
    fixed = {"with_linear", "hidden", "sends_scales", "spreads"}
    assert all(f"  {name} = " in shown for name in swarm.task.params.keys() - fixed)
    assert (swarm.privacy.epsilon, swarm.rounds.total * swarm.method.local_steps) == (3, swarm.privacy.steps)
    assert PrivacyLedger.read(Path("ada/state")) == PrivacyLedger()
    assert not can_change("privacy.epsilon")


def test_the_other_settings_do_not_depend_on_the_number_of_records(heart: Says) -> None:
    swarms = []
    for copies in (1, 300):
        Path("patients.csv").write_text("1,2,0\n3,4,1\n" * copies)
        heart(*FOUND, "--epsilon", "3")
        swarms.append(read_swarm_file(Path("clinic/swarm.toml")))
        shutil.rmtree("clinic")
    assert all(
        getattr(swarms[0], name) == getattr(swarms[1], name) for name in ("method", "rounds", "privacy", "limits")
    )


def test_the_column_of_persons_is_no_input(heart: Says) -> None:
    rows = pd.read_csv("heart.csv")
    rows.assign(ward=[f"w{number % 9}" for number in range(len(rows))]).to_csv("heart.csv", index=False)
    assert "would be predicted" in heart(*NEW, "--public-schema", "--person", "ward", code=EXIT_CONFIG)
    heart(*NEW, "--public-schema", "--person", "ward", "--param", "target=disease")
    swarm = read_swarm_file(Path("ada/swarm.toml"))
    assert (swarm.privacy.unit, swarm.task.params["person"]) == ("person", "ward")
    assert "w1" not in Path("ada/swarm.toml").read_text().replace(swarm.membership.founder, "")


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ((*NEW, "--epsilon", "nan"), "a number from 0.1 to 50"),
        ((*NEW, "--public-schema", "--person", "nobody"), "each row needs a value in 'nobody'"),
        ((*NEW, "--param", "with_linear=true"), "with_linear"),
        ((*NEW, "--method", "gradient-tracking"), "may reveal more"),
        ((*NEW, "--method", "dadao"), "--epsilon excludes --method dadao"),
        ((*NEW, "--method", "modest"), "--epsilon excludes --method modest"),
        ((*NEW, "--site-weights", "rows"), "leave them out"),
        (("swarm", "new", "ada", "--epsilon", "3", "-y"), "not 'digits-mlp'"),
        (("swarm", "new", "ada", "--epsilon", "3", "--task", "script", "--person", "id", "-y"), "needs a table"),
        ((*FOUND, "--epsilon", "3", "--person", "id"), "only a table"),
        ((*FOUND, "--person", "id"), "need --epsilon"),
    ],
)
def test_what_cannot_be_protected_is_rejected(heart: Says, words: tuple[str, ...], reason: str) -> None:
    assert reason in heart(*words, code=EXIT_CONFIG)
    assert not Path("ada").exists()


@pytest.mark.parametrize(
    ("method", "step", "mixer", "gradients"),
    [
        ("dfedsam-mgs", "sam", "linear", 600),
        ("monna", "momentum", "nna", 300),
        ("vc-average", "sgd", "variance-corrected", 300),
    ],
)
def test_named_methods_keep_their_parts(heart: Says, method: str, step: str, mixer: str, gradients: int) -> None:
    assert f"With --epsilon, {method} " in heart(*NEW, "--public-schema", "--method", method)
    swarm = read_swarm_file(Path("ada/swarm.toml"))
    assert (swarm.method.step.name, swarm.method.mixer.name, swarm.privacy.steps) == (step, mixer, gradients)


def test_no_command_gives_the_same_records_a_second_budget(heart: Says) -> None:
    heart(*NEW, "--public-schema")
    heart("backup", "ada", "file")
    assert "trains no further" in heart("restore", "file", "restored")
    assert PrivacyLedger.read(Path("restored/state")) is None
    assert "again" in heart("swarm", "new", "next", "--from", "ada", "-y", code=EXIT_CONFIG)
    assert "would add to the ε" in heart("move", "ada", code=EXIT_CONFIG)


@pytest.mark.parametrize(("key", "value"), [("of", 2), ("test", "heart.csv")])
def test_settings_of_a_site_that_would_leak(heart: Says, key: str, value: int | str) -> None:
    heart(*NEW, "--public-schema")
    change_setting(Path("ada/peer.toml"), "data", key, value)
    assert mentions(heart("run", "ada", code=EXIT_CONFIG), f"data.{key} … does not cover")


def test_a_site_with_a_demand_does_not_train_without_a_guarantee(heart: Says) -> None:
    heart(*FOUND)
    change_setting(Path("clinic/peer.toml"), "train", "max_epsilon", 1)
    assert "has no guarantee" in heart("run", "clinic", code=EXIT_CONFIG)
