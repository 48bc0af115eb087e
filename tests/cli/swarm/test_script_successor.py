"""`swarm new --from` continues the model of a script."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

from peer.cli.main import EXIT_CONFIG
from peer.cli.model.source import ModelSource
from peer.config.changes import differing
from peer.config.reading import read_swarm_file
from peer.core.pooling.posts import PoolCall
from peer.core.pooling.results import PoolResult
from peer.errors import TrainerError
from peer.script.script import Script
from peer.store.pooled import PoolRecord
from peer.store.record import write_record
from peer.train.models.layout import space_of
from peer.train.team.task_files import with_absolute_paths
from tests.train.script.sites import Site

SUCCESSOR = ("swarm", "new", "new", "--from", "old", "-y")


def test_the_newest_edition_keeps_the_model_and_the_settings(says, monkeypatch, tmp_path):
    says("swarm", "new", "old", "--task", "script", "--set", "method.edition=0", "--set", "method.local_steps=7", "-y")
    old, trained = read_swarm_file(Path("old/swarm.toml")), torch.nn.Linear(3, 2)
    stored = SimpleNamespace(
        model=trained, space=space_of(trained, old.method), task=SimpleNamespace(classes=[]), round=5
    )
    monkeypatch.setattr(ModelSource, "load", lambda _: stored)
    Path("old/state").mkdir(exist_ok=True)
    write_record(Path("old/state/pooled"), PoolRecord((PoolResult(PoolCall("pooled_categories", "breeds"), {}),)))
    assert "breeds" in says(*SUCCESSOR, "--newest-edition", "--", "true")
    new = read_swarm_file(Path("new/swarm.toml"))
    assert set(differing(old, new)) == {"name", "task", "method.edition", "membership.founder"}

    new = replace(new, task=with_absolute_paths(new.task, Path("new")))
    site = Site(tmp_path / "a", new, Script(torch.nn.Linear(3, 2), 8), [])
    site.trainer.show()
    assert torch.equal(site.model.weight, trained.weight)
    with pytest.raises(TrainerError, match="another model"):
        Site(tmp_path / "b", new, Script(torch.nn.Linear(4, 2), 8), [])


@pytest.mark.parametrize(
    ("task", "words", "advice"),
    [
        ("digits-mlp", ["--newest-edition"], "--method"),
        ("digits-mlp", ["--", "true"], "without a script"),
        ("script", ["--task", "table"], "leave out --task"),
        ("script", ["--run"], "needs the script's command"),
    ],
)
def test_options_that_do_not_suit_the_old_swarm(says, task, words, advice):
    says("swarm", "new", "old", "--task", task, "--no-train", "-y")
    assert advice in says(*SUCCESSOR, *words, code=EXIT_CONFIG)
    assert not Path("new").exists()
