"""Founding a swarm with a team's own file: it is tried first, and what follows from that stands in the settings."""

import math
import shlex
import shutil
from pathlib import Path

import msgspec
import pytest
import torch

from aggregation.algorithms import registry as algorithms
from aggregation.store import MessageLayout
from peer.cli.main import EXIT_CONFIG, EXIT_FAILED, exit_code_of
from peer.cli.model.source import device_in
from peer.cli.swarm.trial import _traffic, after_trial
from peer.cli.terminal import peer_file_in
from peer.config.reading import read_peer_file, read_swarm_file
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.identity import Identity
from peer.learning.trainer_setup import train_config
from peer.planning.chosen_task import ChosenTask
from peer.planning.fitting import adapt_defaults, fit_settings, settings_after
from peer.planning.plan import SwarmPlan
from peer.planning.trial import wants_trial
from peer.train.client.settings import TrainConfig
from peer.train.client.trial import Trial
from peer.train.task import tasks
from peer.train.team.task_files import MAX_BYTES
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import snapshot_form
from peer.train.trainer.trial_worker import TrialTrainer
from tests.cli.clinic import FOUND, LISTEN, SHA256, SOURCE, write_clinic
from tests.cli.conftest import Says
from tests.cli.trained_device import trained
from tests.train.samples import digits
from tests.wording import mentions
from topology.registry import ComponentSpec


def test_a_swarm_is_founded_with_a_file(clinic: Says) -> None:
    said = clinic(*FOUND, "--test", "test.csv", "--param", "hidden=8")
    assert "40" not in said.partition("samples")[2].splitlines()[0], "some are held out to measure on"
    assert "parameters  42; all trained" in said
    swarm, device = read_swarm_file(Path("clinic/swarm.toml")), read_peer_file(Path("clinic/peer.toml"))
    assert (swarm.task.name, swarm.task.params["file"], swarm.task.params["test"]) == (
        "file",
        "patients.py",
        "test.csv",
    )
    assert (swarm.task.params["sha256"], swarm.task.params["params"]) == (SHA256, {"hidden": 8})
    assert (swarm.method.selector, swarm.method.step) == (
        ComponentSpec("trained"),
        ComponentSpec("adam", {"lr": 0.001}),
    )
    assert swarm.limits.model_max_bytes == 1024**2
    assert device.data.path == Path("patients.csv").absolute()
    assert device.train.trusts == (SHA256,)
    for name in ("patients.py", "test.csv"):
        assert Path("clinic", name).read_bytes() == Path(name).read_bytes()


def test_data_for_all_members_are_listed_and_asked_for(clinic: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("test.csv").write_text("age,weight,ill\n" + "40,80,1\n" * 3)
    ask = ("swarm", "new", "DIR", "--task", "patients.py", "--data", "patients.csv", "--test", "test.csv", *LISTEN)
    monkeypatch.setattr("peer.cli.swarm.drafting.is_terminal", lambda: True)
    refused = clinic(*ask, given="\n\n\nno\n", code=EXIT_CONFIG)
    assert mentions(refused, "nothing was written … leave out --test")
    assert not Path("DIR").exists()
    Path("test.csv").write_text("40,80,1\n" * 3)
    numbered = "copies  test.csv to every member: 3 rows, 3 columns: column 1, column 2, column 3\n"
    assert numbered in clinic(*FOUND, "--test", "test.csv")
    monkeypatch.setattr("peer.cli.swarm.drafting.is_terminal", lambda: False)
    Path("test.csv").write_text("age,weight,ill\n" + "40,80,1\n" * 3)
    listed = "copies  test.csv to every member: 3 rows, 3 columns: age, weight, ill\n"
    assert listed in clinic("swarm", "new", "south", *FOUND[3:], "--test", "test.csv", "--no-train")


def test_answers_taken_from_the_data_are_printed(clinic: Says) -> None:
    Path("ill.csv").write_text("age,ill\n" + "40,yes\n50,no\n" * 20)
    said = clinic("swarm", "new", "clinic", "--data", "ill.csv", "--yes", *LISTEN)
    assert said.startswith("Column to predict: ill\nClasses of ill at all sites; members see them ")
    assert ": no, yes\n" in said


def test_a_method_that_is_named_keeps_its_step(clinic: Says) -> None:
    clinic(*FOUND, "--method", "dfedsam")
    assert read_swarm_file(Path("clinic/swarm.toml")).method.step.name == "sam"


def test_trial_prints_no_steps_for_a_method_without_them(clinic: Says) -> None:
    said = clinic(*FOUND, "--method", "prototypes")
    assert mentions(said, "37, … nothing is trained")
    assert "steps" not in said
    assert read_swarm_file(Path("clinic/swarm.toml")).method.local_epochs == MethodSettings().local_epochs


def test_a_rule_that_needs_many_members_says_how_many(clinic: Says) -> None:
    assert mentions(clinic(*FOUND, "--method", "bridge"), "'trimmed-mean' … at least 3 members")
    assert "to mix models" not in clinic("swarm", "new", "other", "--yes", "--method", "dfedsam")


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (("--param", "hiden=8"), "unexpected keyword argument 'hiden'"),
        (("--param", "hidden"), "--param hidden: write KEY=VALUE, such as hidden=32"),
        (("--param", "hidden=null"), "null is not a value"),
        (("--task", "patient.py"), "patient.py: no such file"),
        (("--task", "peer.toml/../-x.py"), "'-x.py' … plain name"),
        (("--task", "patients"), "unknown task 'patients'"),
        (("--task", "file"), "--task file … Python file"),
        (("--data", "patient.csv"), "--data patient.csv: no such file or folder"),
        (("--test", "photos"), "photos: is a folder … ZIP"),
        (("--test", "large.csv"), "4194304 at most … fewer samples"),
        (("--task", "large.py"), "262144 at most … as a package"),
        (("--test", "."), "needs a plain name"),
        (("--task", "needy.py"), "pip install 'no-such-package>=2'"),
        (("--task", "digits-mlp"), "'digits-mlp' … leave out --data, --test and public"),
    ],
)
def test_failed_swarm_new_leaves_no_files(clinic: Says, words: tuple[str, ...], line: str) -> None:
    Path("photos").mkdir()
    Path("large.csv").write_bytes(bytes(MAX_BYTES["test"] + 1))
    Path("large.py").write_bytes(b"#" * (MAX_BYTES["file"] + 1))
    Path("needy.py").write_text("# /// script\n# dependencies = ['no-such-package>=2', 'torch']\n# ///\n")
    assert mentions(clinic(*FOUND, *words, code=EXIT_CONFIG), line)
    assert not Path("clinic").exists()


def test_an_error_of_the_teams_code_shows_its_own_line(says: Says) -> None:
    write_clinic(Path())
    source = Path("patients.py").read_text()
    Path("patients.py").write_text(source.replace("rows[:, 2].long()", "rows[:, 3].long()"))
    number = source[: source.index("rows[:, 2]")].count("\n") + 1
    _trying, first, *others = says(*FOUND, code=EXIT_CONFIG).splitlines()
    assert first.startswith("murmuration: IndexError: ")
    assert first.endswith(f"(patients.py:{number} in data), while loading data")
    assert [line.strip() for line in others[:2]] == [
        f'File "{Path("patients.py").absolute()}", line {number}, in data',
        "return torch.utils.data.TensorDataset(rows[:, :2], rows[:, 3].long())",
    ]
    assert "site-packages" not in "".join(others)
    assert not Path("clinic").exists()


def test_data_is_asked_for(clinic: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    words = ("swarm", "new", "clinic", "--task", "patients.py", "--yes", *LISTEN)
    assert "--task patients.py --data FILE" in clinic(*words, code=EXIT_CONFIG)
    monkeypatch.setattr("peer.cli.init.is_terminal", lambda: True)
    clinic(*words, given="nowhere.csv\npatients.csv\n")
    assert read_peer_file(Path("clinic/peer.toml")).data.path == Path("patients.csv").absolute()


def test_a_founder_that_only_relays_needs_no_data(clinic: Says) -> None:
    clinic("swarm", "new", "clinic", "--task", "patients.py", "--no-train", "--yes", *LISTEN)
    assert read_peer_file(Path("clinic/peer.toml")).data.path is None
    assert Path("clinic/patients.py").exists()


SWARM = SwarmFile(name="x", task=ComponentSpec("file", {"file": "x.py"}))
TRIAL = Trial(
    samples=3200,
    is_stream=False,
    batch_size=32,
    has_own_batches=False,
    is_public=False,
    parameters=10,
    trained=10,
    model_bytes=40,
    step_s=0.01,
    device="cpu",
)


def after(**changes: object) -> SwarmFile:
    return settings_after(SWARM, msgspec.structs.replace(TRIAL, **changes))


def test_deadline_allows_for_slower_devices() -> None:
    assert after().rounds.deadline_s == 10.0
    assert after(step_s=1.0).rounds.deadline_s == 300.0, "three times the 100 steps of a round"
    assert after(model_bytes=10**8).rounds.deadline_s == pytest.approx(400, rel=0.02), "four of them on a slow line"


def test_a_model_fits_the_limit_for_models() -> None:
    assert after(model_bytes=3 * 1024**2 + 1).limits.model_max_bytes == 7 * 1024**2


def test_large_models_are_sent_in_half_precision_where_the_method_allows_it() -> None:
    large = msgspec.structs.replace(TRIAL, trained=10_000_000)
    assert fit_settings(SWARM, large).method.codec == ComponentSpec("half")
    assert fit_settings(SWARM, msgspec.structs.replace(TRIAL, trained=9_999_999)).method.codec is None
    for changes in ({"codec": ComponentSpec("identity")}, {"algorithm": ComponentSpec("choco")}):
        chosen = msgspec.structs.replace(SWARM, method=msgspec.structs.replace(SWARM.method, **changes))
        assert fit_settings(chosen, large).method.codec == changes.get("codec")


def test_large_models_go_to_one_neighbour_a_round_unless_something_else_was_chosen() -> None:
    large = msgspec.structs.replace(TRIAL, trained=10_000_000)
    assert settings_after(SWARM, large).sampler == ComponentSpec("graph-matching")
    assert after(trained=9_999_999).sampler == SWARM.sampler == ComponentSpec("static")
    robust = msgspec.structs.replace(SWARM.method, mixer=ComponentSpec("nna", {"f": 1}))
    for changes in ({"topology": ComponentSpec("ring")}, {"method": robust}, {"recipe": "diloco"}):
        assert settings_after(msgspec.structs.replace(SWARM, **changes), large).sampler == ComponentSpec("static")


def test_trial_prints_the_size_and_receivers_of_a_model(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for trained_entries, words in ((10_000_000, "20.0 MB to one neighbour"), (9_000_000, "36.0 MB to each neighbour")):
        trial = msgspec.structs.replace(TRIAL, trained=trained_entries, model_bytes=4 * trained_entries)
        monkeypatch.setattr("peer.planning.plan.try_task", lambda *_, found=trial, **__: found)
        after_trial(SwarmPlan(SWARM, ChosenTask(SWARM.task)))
        assert f"model       {words} in each round" in capsys.readouterr().out


def test_trial_of_a_public_task_fits_only_the_model_size(tmp_path: Path) -> None:
    """It is tried for the size of its model alone."""
    assert not wants_trial(ChosenTask(ComponentSpec("digits-mlp")))
    assert wants_trial(ChosenTask(ComponentSpec("digits-mlp", {"hidden": 5})))
    trial = TrialTrainer(digits(tmp_path, local_steps=2)).result()
    assert (trial.is_public, trial.samples, trial.parameters) == (True, 325, 1210)
    assert settings_after(SWARM, trial).method == SWARM.method


def test_rounds_of_streams_and_of_large_sets_have_an_end() -> None:
    assert after().method.local_steps == 0
    assert after(is_stream=True).method.local_steps == 1000
    assert after(samples=32_000_000, step_s=0.1).method.local_steps == 300
    own = msgspec.structs.replace(SWARM, method=MethodSettings(local_steps=7))
    assert settings_after(own, msgspec.structs.replace(TRIAL, is_stream=True)).method.local_steps == 7


@pytest.mark.parametrize(
    ("samples", "step_s", "batch_size", "passes"),
    [(3200, 0.01, 32, 1), (1000, 0.01, 16, 1), (100, 0.01, 8, 4), (37, 0.01, 8, 10), (37, 3.0, 8, 2), (37, 60.0, 8, 1)],
)
def test_few_samples_make_enough_steps(samples: int, step_s: float, batch_size: int, passes: int) -> None:
    method = after(samples=samples, step_s=step_s).method
    assert (method.batch_size, method.local_epochs) == (batch_size, passes)
    own = after(samples=samples, step_s=step_s, batch_size=10, has_own_batches=True).method
    assert (own.batch_size, own.local_epochs) == (32, 1), "the team's own loader says it"


TEXTS = SwarmFile(name="x", task=ComponentSpec("text", {"classes": ["a", "b"]}))


def texts_after(**changes: object) -> MethodSettings:
    return settings_after(adapt_defaults(TEXTS, TEXTS.task), msgspec.structs.replace(TRIAL, **changes)).method


def test_rounds_of_pretrained_models_are_short() -> None:
    """Else devices that know different classes drift apart."""
    assert texts_after().step_count == tasks.piece("text").few_steps  # type: ignore[union-attr]
    whole = ComponentSpec("text", {"train": "all"})
    assert adapt_defaults(TEXTS, whole).method.step_count == ComponentSpec("between", {"least": 10, "most": 200}), (
        "exchanges cost more"
    )
    for changes in ({"local_steps": 7}, {"step_count": ComponentSpec("qsr")}, {"algorithm": ComponentSpec("choco")}):
        chosen = msgspec.structs.replace(TEXTS, method=MethodSettings(**changes))
        assert adapt_defaults(chosen, TEXTS.task).method.step_count == changes.get("step_count")
    assert adapt_defaults(SWARM, SWARM.task).method.step_count is None


def test_slow_steps_lower_the_step_count() -> None:
    """A round takes ten minutes at most."""
    for step_s, steps in ((60.0, 10), (100.0, 6), (2000.0, 1)):
        assert texts_after(step_s=step_s).step_count == ComponentSpec("between", {"least": steps, "most": steps})


def test_the_founder_sets_the_period_of_arrival_groups() -> None:
    method = MethodSettings(local_steps=100, step_count=ComponentSpec("compass", {"least_share": 0.5}))
    trial = msgspec.structs.replace(TRIAL, step_s=0.5, model_bytes=500_000)
    timed = settings_after(msgspec.structs.replace(SWARM, method=method), trial)
    assert timed.method.step_count == ComponentSpec("compass", {"least_share": 0.5, "round_s": 50.0})
    assert timed.rounds.deadline_s == 12.0


def test_the_deadline_is_for_devices_with_more_data() -> None:
    whole = adapt_defaults(TEXTS, ComponentSpec("text", {"train": "all"}))
    few = settings_after(whole, msgspec.structs.replace(TRIAL, samples=100, step_s=1.0))
    assert few.rounds.deadline_s == 600.0, "three times 200 steps"


def test_steps_are_timed_with_the_batches_of_the_new_swarm(clinic: Says) -> None:
    said = clinic(*FOUND)
    assert read_swarm_file(Path("clinic/swarm.toml")).method.batch_size == 8
    assert "for 8 samples on" in said


def test_batches_of_the_teams_own_loader_hold_whatever_their_size(clinic: Says) -> None:
    """They may have the size that is usual elsewhere."""
    loader = "\nrows_of = data\ndef data(path):\n    return torch.utils.data.DataLoader(rows_of(path), batch_size=32)\n"
    Path("loader.py").write_text(SOURCE + loader)
    said = clinic(*FOUND, "--task", "loader.py")
    assert "for 32 samples on" in said
    assert "round       2 steps" in said, "one pass over 37 samples"


def test_old_tasks_are_exchanged_as_before() -> None:
    assert adapt_defaults(SWARM, ComponentSpec("digits-mlp")).method == MethodSettings()


def config_in(folder: str) -> TrainConfig:
    device = peer_file_in(Path(folder))
    return train_config(device, read_swarm_file(device.swarm.file), Identity.load(device.identity.key))


def test_successor_with_a_changed_task_keeps_the_model(clinic: Says) -> None:
    clinic(*FOUND, "--test", "test.csv", "--param", "hidden=5")
    assert "no model yet" in clinic("swarm", "new", "next", "--from", "clinic", "--yes", code=EXIT_FAILED)
    learned = trained(config_in("clinic"), rounds=3).learner.x
    Path("better.py").write_text(SOURCE + "\nclasses = ['well', 'ill']\n")
    clinic("swarm", "new", "next", "--from", "clinic", "--task", "better.py", "--yes", *LISTEN)
    old, new = (read_swarm_file(Path(name, "swarm.toml")) for name in ("clinic", "next"))
    assert (new.method, new.rounds, new.limits) == (old.method, old.rounds, old.limits)
    assert (new.task.params["params"], new.task.params["test"]) == ({"hidden": 5}, "test.csv")
    assert new.membership.founder != old.membership.founder
    heir = Trainer(config_in("next"))
    heir.open()
    assert torch.equal(heir.learner.x, learned)
    said = clinic("swarm", "new", "other", "--from", "clinic", "--param", "hidden=6", "--yes", code=EXIT_CONFIG)
    assert mentions(said, "start.safetensors … 0.bias is [5] … [6]")
    assert not Path("other").exists()


def test_a_new_swarm_keeps_the_optimizer_only_on_request(clinic: Says) -> None:
    clinic(*FOUND)
    old = trained(config_in("clinic"), rounds=2).learner.state.store
    clinic("swarm", "new", "plain", "--from", "clinic", "--yes", "--no-train", *LISTEN)
    assert b"adam" not in Path("plain/start.safetensors").read_bytes()
    keeping = ("--from", "clinic", "--keep-optimizer", "--yes", "--no-train", *LISTEN)
    clinic("swarm", "new", "next", *keeping)
    heir = Trainer(config_in("next"))
    heir.open()
    assert all(torch.equal(heir.learner.state.store[name], old[name]) for name in ("x", "adam.k", "adam.m", "adam.s"))
    with Path("clinic/swarm.toml").open("a") as file:
        file.write("\n[privacy]\nnoise = 0.1\n")
    assert mentions(clinic("swarm", "new", "other", *keeping, code=EXIT_CONFIG), "leave it out … noise")


def test_a_table_gets_the_founders_rounded_scales(clinic: Says) -> None:
    Path("ill.csv").write_text("age,ill\n" + "".join(f"{20 + i},{'yes' if i % 2 else 'no'}\n" for i in range(60)))
    clinic("swarm", "new", "clinic", "--data", "ill.csv", "--param", "scales=rounded", "-y", "--no-train", *LISTEN)
    assert read_swarm_file(Path("clinic/swarm.toml")).task.params["scales"] == {"age": [50, 20]}


@pytest.mark.parametrize("name", ["dilocox", "dgc", "one-bit-adam", "vra-dgt", "des-loc", "distributed-lion"])
def test_the_traffic_counts_rare_channels_and_warm_ups(name: str, tmp_path: Path) -> None:
    tryout = TrialTrainer(digits(tmp_path, algorithm=ComponentSpec(name), local_steps=2))
    trial = tryout.result()
    message = MessageLayout(algorithms.build(name).channels, tryout.learner.space)
    sizes = snapshot_form(None, message).sizes_bytes
    sent = sum(sizes[message.level(exchange, 0)] for exchange in range(6000))
    assert trial.bytes_in(6000) == pytest.approx(sent, rel=0.02)
    assert sent < 0.7 * 6000 * trial.model_bytes


def test_the_traffic_of_public_copies_is_that_of_their_differences(tmp_path: Path) -> None:
    config = digits(tmp_path / "real", algorithm=ComponentSpec("choco"), local_steps=2)
    trial = TrialTrainer(msgspec.structs.replace(config, folder=tmp_path / "trial")).result()
    assert trial.bytes_in(1) == trained(config).snapshot().difference.size_bytes


def test_a_new_swarm_starts_from_the_mean_of_several_devices(clinic: Says) -> None:
    clinic(*FOUND)
    shutil.copytree("clinic", "ward")
    models = [trained(config_in(name), rounds=rounds).learner.x for name, rounds in (("clinic", 1), ("ward", 4))]
    assert not torch.allclose(*models)
    clinic("swarm", "new", "next", "--from", "clinic", "--from", "ward", "--yes", *LISTEN)
    heir = Trainer(config_in("next"))
    heir.open()
    torch.testing.assert_close(heir.learner.x, (models[0] + models[1]) / 2)
    said = clinic("swarm", "new", "other", "--from", "clinic", "--from", "next", "--yes", code=EXIT_CONFIG)
    assert mentions(said, "next … another swarm")


def test_a_founder_adds_a_class_and_keeps_the_model(clinic: Says) -> None:
    Path("ill.csv").write_text("age,ill\n" + "".join(f"{age},{'yes' if age > 40 else 'no'}\n" for age in range(20, 60)))
    clinic("swarm", "new", "clinic", "--data", "ill.csv", "--param", "hidden=[2]", "-y", *LISTEN)
    trained(config_in("clinic"), rounds=2)
    adding = ("swarm", "new", "next", "--from", "clinic", "-y", *LISTEN, "--add-class")
    assert "already has YES" in clinic(*adding, "YES", code=EXIT_CONFIG)
    clinic(*adding, "maybe")
    old, task = device_in(Path("clinic"), None, None).load().model, config_in("next").task
    assert task.params["classes"] == ["no", "yes", "maybe"]
    ages = torch.tensor([[25.0], [55.0]])
    before, after = old.parts(ages), tasks.build(task.name, task.params).initial_model().eval().parts(ages)
    assert before.abs().min() > 0
    torch.testing.assert_close(after, torch.cat([before, torch.zeros(2, 2, 1)], dim=2))


def test_the_warning_of_other_classes_has_a_command_that_works(
    clinic: Says, capsys: pytest.CaptureFixture[str]
) -> None:
    Path("ill.csv").write_text("age,ill\n" + "40,Yes\n50,No\n" * 20)
    assert exit_code_of(["swarm", "new", "complete", "--data", "ill.csv", "-y", *LISTEN]) == 0
    assert "The swarm has only" not in capsys.readouterr().err
    Path("ill.csv").write_text("age,ill\n" + "40,flu\n50,cold\n" * 20)
    assert exit_code_of(["swarm", "new", "my ward", "--data", "ill.csv", "-y", *LISTEN]) == 0
    warning = capsys.readouterr().err.partition("only the 2 classes in your data")[2]
    assert exit_code_of([*shlex.split(warning.splitlines()[1])[1:], *LISTEN]) == 0
    assert "The swarm has only" not in capsys.readouterr().err
    assert read_swarm_file(Path("my ward-2/swarm.toml")).task.params["classes"] == ["cold", "flu", "CLASS"]


def test_a_founder_with_one_class_names_the_others(clinic: Says) -> None:
    Path("ill.csv").write_text("age,ill\n" + "40,yes\n50,yes\n" * 20)
    words = ("swarm", "new", "clinic", "--data", "ill.csv", "-y", "--no-train", *LISTEN)
    assert clinic(*words, code=EXIT_CONFIG).endswith("with --add-class")
    assert "marks a missing value" in clinic(*words, "--add-class", "no", "--add-class", "n/a", code=EXIT_CONFIG)
    assert "in its Python file" in clinic(*FOUND, "--add-class", "no", code=EXIT_CONFIG)
    clinic(*words, "--add-class", "no, never")
    assert read_swarm_file(Path("clinic/swarm.toml")).task.params["classes"] == ["yes", "no, never"]


def test_a_terminal_gets_a_short_screen_without_alarms(
    clinic: Says, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copy(Path(__file__).parents[3] / "examples/heart/cleveland.csv", "heart.csv")
    for stream in ("stdout", "stderr"):
        monkeypatch.setattr(f"sys.{stream}.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    assert exit_code_of(["swarm", "new", "cleveland", "--data", "heart.csv", "-y", *LISTEN]) == 0
    screen = "".join(capsys.readouterr())
    assert sum(max(1, math.ceil(len(line) / 80)) for line in screen.splitlines()) <= 20
    assert all(word in screen for word in ("disease", "st_depression", "reversible", "--add-class", "swarm.toml"))
    assert "199 rows in 200 lines; target disease, 2 classes: no (108), yes (91)" in screen
    assert not any(word in screen for word in ("GB", "warning", "unlisted"))


def test_traffic_is_that_of_a_month_only_if_training_never_ends() -> None:
    trial = msgspec.structs.replace(TRIAL, model_bytes=1000, step_s=1e-6)
    swarm = msgspec.structs.replace(SWARM, rounds=RoundSettings(interval_s=2.0, patience=200))
    training, resting = _traffic(swarm, trial)
    assert "200.0 kB in 100 rounds" in training
    assert "8.6 MB a month" in resting
    (line,) = _traffic(msgspec.structs.replace(swarm, rounds=RoundSettings(patience=200, versions=True)), trial)
    assert line.endswith("200.0 kB in 100 rounds for each neighbour; no models while the swarm rests")
    (endless,) = _traffic(msgspec.structs.replace(swarm, rounds=RoundSettings(interval_s=2.0)), trial)
    assert "2.6 GB a month" in endless
    (line,) = _traffic(msgspec.structs.replace(swarm, rounds=RoundSettings(total=10)), trial)
    assert "20.0 kB in all 10 rounds" in line


STREAM = """
class Rows(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter([(torch.tensor([float(n % 7), n % 5]), int(n % 7 > n % 5)) for n in range(200)])

def data(path):
    return torch.utils.data.DataLoader(Rows(), batch_size=10)
"""


def test_a_stream_gets_rounds_that_end(clinic: Says) -> None:
    Path("stream.py").write_text(SOURCE + STREAM)
    said = clinic(*FOUND, "--task", "stream.py")
    assert "a stream" in said
    assert "for 10 samples on" in said, "the team's own batches hold"
    assert read_swarm_file(Path("clinic/swarm.toml")).method.local_steps > 0


def test_parameters_answer_the_questions_of_a_task(clinic: Says) -> None:
    """`outcome` would be proposed as the column to predict."""
    rows = "".join(f"{n % 50},{'ab'[n % 2]},{'xyz'[n % 3]}\n" for n in range(60))
    Path("rows.csv").write_text(f"size,kind,outcome\n{rows}")
    clinic(
        "swarm", "new", "ward", "--data", "rows.csv", "--param", "target=Kind", "--param", "hidden=[4]", "-y", *LISTEN
    )
    assert read_swarm_file(Path("ward/swarm.toml")).task == ComponentSpec(
        "table",
        {
            "target": "kind",
            "classes": ["a", "b"],
            "numbers": ["size"],
            "zero_or_one": [],
            "categories": {"outcome": ["x", "y", "z"]},
            "spares": 8,
            "with_linear": True,
            "hidden": [4],
            "embeds": True,
            "quantiles": {"size": [2, 4, 7, 9, 14, 19, 24, 29, 34, 39, 45]},
        },
    )
