"""The commands that read versions from a device's folder: `models`, `evaluate`, `export`, `report` and `backup`."""

import dataclasses
import hashlib
import json
import random
import shutil
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from sklearn.metrics import roc_auc_score
from torch import tensor

from peer.cli.main import EXIT_CONFIG, exit_code_of
from peer.cli.model.source import device_in
from peer.cli.terminal import peer_file_in
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import MethodSettings, PrivacySettings, RoundSettings, canonical
from peer.config.template import change_setting
from peer.core.versions.log import (
    Contributor,
    Coverage,
    LogEntry,
    Provisional,
    ProvisionalId,
    SignedEvaluation,
    Version,
)
from peer.evaluation.metrics import ACCURACY
from peer.status.site_figures import MIN_ROWS, SetFigures, SiteFigures, favours_earlier_models, pooled
from peer.status.versions import VersionRow, VersionStatus
from peer.store.content import ContentStore
from peer.store.record import write_record
from peer.train.batches import Answers
from peer.train.client.version_requests import EvaluateModel, WriteModel
from peer.train.oracles.site_evaluation import answer_groups
from peer.train.trainer.rounds import Trainer
from peer.versions.ledger import LEDGER_FILE, Partner, Partners, SavedVersions, read_ledger
from tests.cli.conftest import Says
from tests.cli.trained_device import file_task, make_device, trained
from tests.wording import mentions
from topology.registry import ComponentSpec

CLASSIFIER = """
from pathlib import Path
import torch
from torch import nn

def model():
    return nn.Sequential(nn.BatchNorm1d(2, affine=False), nn.Linear(2, 2))

def data(path):
    inputs = torch.randn(int(Path(path).read_text()), 2, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long())
"""
LINEAR = CLASSIFIER.replace("nn.BatchNorm1d(2, affine=False), ", "")
REGRESSION = LINEAR.replace("Linear(2, 2)", "Linear(2, 1)").replace("(inputs[:, 0] > 0).long()", "inputs[:, :1]")
FOLDER, STATE = Path("north"), Path("north/state")
SECRET = {
    "protocol": ComponentSpec("rounds", {"group": True, "secret": True}),
    "rounds": RoundSettings(total=5, start_members=3),
}
HOSTILE = "<img src=x>"


@dataclasses.dataclass
class Site:
    """A device without a daemon, which makes versions alone."""

    trainer: Trainer
    round: int = 1

    def add_version(self, members: tuple[str, ...] = ("A",)) -> Version:
        """Save the trainer's model as a version, as a daemon does. Then train for another round."""
        peer = peer_file_in(FOLDER)
        written = self.trainer.do(WriteModel(None))
        with closing(ContentStore(STATE / "content", max_bytes=peer.store.content_bytes)) as store:
            stored = store.add_file(written.path, in_place=False, pinned="version")
        figures = msgspec.msgpack.encode(self.trainer.do(EvaluateModel(stored.path, False, None)).figures)
        log = SavedVersions.of(peer).log
        version = Version(
            number=log.next_number,
            model=stored.digest,
            sha256=hashlib.sha256(stored.path.read_bytes()).digest(),
            size_bytes=written.size_bytes,
            round=self.round,
            made_s=1_800_000_000,
            reason="finish",
            is_earlier=False,
            contributors=tuple(Contributor(one, HOSTILE, 100, 1 / len(members), True) for one in members),
            settings=canonical(read_swarm_file(peer.swarm.file)),
        )
        evaluations = tuple(SignedEvaluation(one, stored.digest, figures=figures) for one in members)
        entry = LogEntry(log.head, members, version, evaluations=evaluations)
        change_ledger(entries=(*read_ledger(STATE).entries, (stored.digest, msgspec.msgpack.encode(entry))))
        self.trainer.train(self.round)
        self.trainer.mix(self.round, self.round + 1, 0, [])
        self.trainer.close()
        self.round += 1
        return version


def change_ledger(**changes: object) -> None:
    write_record(STATE / LEDGER_FILE, msgspec.structs.replace(read_ledger(STATE), **changes))


def site_of(code: str = LINEAR, rows: int = 400, **swarm: object) -> Site:
    Path("rows").write_text(str(rows))
    method = MethodSettings(step=ComponentSpec("sgd", {"lr": 0.1}))
    config = make_device(FOLDER, file_task(FOLDER, code), data=Path("rows").absolute(), method=method, **swarm)
    return Site(trained(config))


def exported(says: Says, *options: str, folder: str = "north") -> bytes:
    says("export", folder, "-o", "model.safetensors", *options)
    return Path("model.safetensors").read_bytes()


def origin(capsys) -> str:
    assert exit_code_of(["evaluate", "north"]) == 0
    return capsys.readouterr().err


def report(says: Says, *options: str) -> str:
    says("report", "north", *options)
    return Path("report.html").read_text()


def test_commands_use_the_current_version_unless_another_model_is_named(says: Says) -> None:
    site = site_of()
    first = exported(says)
    assert mentions(says("export", "north", "--version", "1", "-o", "m.pt", code=EXIT_CONFIG), "no version yet")
    assert mentions(says("report", "north", code=EXIT_CONFIG), "no version yet … swarm finish")
    versions = [site.add_version(), site.add_version()]
    second, newest = exported(says), exported(says, "--newest")
    assert len({first, second, newest}) == 3
    assert exported(says, "--version", "1") == first
    assert "versions 1 to 2" in says("evaluate", "north", "--version", "3", code=EXIT_CONFIG)
    assert "two models" in says("evaluate", "north", "--version", "1", "--newest", code=EXIT_CONFIG)
    listed = json.loads(says("models", "north", "--json"))["versions"]
    assert [(row["hash"], row["is_current"]) for row in listed] == [(v.sha256.hex(), v.number == 2) for v in versions]

    change_ledger(rolled_back_to=1)
    assert exported(says) == first
    assert "after a rollback" in says("models", "north")
    assert mentions(report(says, "--version", "2"), "continued from version 1 … current version is 1")
    change_ledger(is_off=True)
    assert exported(says) == newest


def test_the_export_of_a_version_does_not_depend_on_later_training(says: Says) -> None:
    site = site_of(CLASSIFIER)
    change_setting(FOLDER / "peer.toml", "train", "statistics", "shared")
    site.add_version()
    before = exported(says)
    site.add_version()
    assert {exported(says, "--version", "1") for _ in range(8)} == {before}


def test_the_readme_of_an_export_has_the_auc_of_all_members_for_unequal_classes(says: Says) -> None:
    site_of(LINEAR.replace("> 0)", "> 1)"), rows=4000).add_version(members=("A", "B"))
    (listed,) = json.loads(says("models", "north", "--json"))["versions"]
    says("export", "north", "-o", "model")
    (line,) = (line for line in Path("model/README.md").read_text().splitlines() if "of 2 members" in line)
    assert line.endswith(f"AUC {listed['auc']['value']:.4g}")


def test_a_damaged_version_is_never_used(says: Says) -> None:
    version = site_of().add_version()
    path = SavedVersions.of(peer_file_in(FOLDER)).path(version)
    path.write_bytes(path.read_bytes()[:-1] + b"\1")
    assert mentions(says("evaluate", "north", code=1), "version 1 is missing or damaged … start the daemon")


def test_a_backup_with_the_model_has_the_current_version(says: Says) -> None:
    site_of().add_version()
    says("backup", "north", "file", "--with-model")
    says("restore", "file", "new")
    assert exported(says, folder="new") == exported(says)


def test_the_report_has_the_figures_of_evaluate_and_keeps_names_as_text(says: Says) -> None:
    version = site_of().add_version()
    measured = json.loads(says("evaluate", "north", "--json"))
    page = report(says)
    assert f"accuracy {100 * measured['value']:.1f} %</em> on {measured['samples']} held-out samples" in page
    assert mentions(page, f"ROC curve … Calibration … Learning curve … {version.sha256.hex()} … method.step")
    assert HOSTILE not in page
    assert "&lt;img src=x&gt;" in page
    assert "http" not in page


def test_report_needs_no_argument_in_the_folder_of_a_device(says: Says, monkeypatch: pytest.MonkeyPatch) -> None:
    site_of().add_version()
    assert "name the folder of a device" in says("report", code=EXIT_CONFIG)
    monkeypatch.chdir(FOLDER)
    says("report")
    assert "One model from 1 site" in Path("report.html").read_text()


def test_the_report_of_amounts_has_residuals_and_an_interval(says: Says) -> None:
    site_of(REGRESSION).add_version()
    assert mentions(report(says), "95 % interval of … Residuals")


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"rows": 60}, "No site could measure it"),
        ({"privacy": PrivacySettings(noise=1.0, clip=1.0)}, "ε = "),
        (SECRET, "the merge was secret"),
    ],
)
def test_no_figure_leaves_a_site_with_few_rows_noise_or_a_secret_merge(says: Says, options: dict, reason: str) -> None:
    version = site_of(**options).add_version()
    (figures,) = SavedVersions.of(peer_file_in(FOLDER)).figures(version).values()
    assert (figures.held_out, figures.gain) == (None, None)
    page = report(says)
    assert reason in page
    assert "ROC" not in page


def test_groups_of_ten_rows_give_about_the_auc_of_all_rows() -> None:
    rng = random.Random(1)
    labels = [int(rng.random() < 0.1) for _ in range(3000)]
    scores = [rng.gauss(1.5 * label - 2.0, 1.0) for label in labels]
    sites = []
    for part in (slice(0, 125), slice(125, 1000), slice(1000, None)):
        answers = Answers(tensor([[0.0, score] for score in scores[part]]), tensor(labels[part]))
        num_classes, groups = answer_groups([answers])
        assert min(group.count for group in groups) >= MIN_ROWS
        sites.append(
            SiteFigures(SetFigures(ACCURACY, 0.9, 0.3, len(labels[part]), None, None, None, num_classes, groups))
        )
    assert pooled(sites).ranked.auc.value == pytest.approx(roc_auc_score(labels, scores), abs=0.01)


@pytest.mark.parametrize(("rows", "uses_newest"), [(20, False), (200, True)])
def test_commands_name_a_member_that_has_trained_since_the_version(says: Says, capsys, rows, uses_newest) -> None:
    site_of().add_version(("A", "B"))
    sites = {"A": Partner("a", 100), "B": Partner("b", 100), "C": Partner("late-site", rows)}
    change_ledger(partners=Partners((1,), sites))
    assert "late-site" in origin(capsys)
    assert exported(says) == exported(says, *(["--newest"] if uses_newest else ["--version", "1"]))


@pytest.mark.parametrize(
    ("shares", "is_interim", "uses_newest"),
    [((1, 0, 0), True, True), ((1, 0, 0), False, False), ((0.5, 0.5, 0), True, False)],
)
def test_sites_that_join_during_the_agreement_do_not_get_the_founders_model(
    says: Says, capsys, shares, is_interim, uses_newest
) -> None:
    members = ("A", "B", "C")
    sites = tuple(Contributor(one, one, 100, share, True) for one, share in zip(members, shares, strict=True))
    version = msgspec.structs.replace(site_of().add_version(members), contributors=sites, is_interim=is_interim)
    change_ledger(entries=((version.model, msgspec.msgpack.encode(LogEntry(b"", members, version))),))
    assert exported(says) == exported(says, "--version", "1")
    change_ledger(partners=Partners((1,), {one: Partner(one, 100) for one in members}))
    assert exported(says) == exported(says, *(["--newest"] if uses_newest else ["--version", "1"]))
    assert ("the last version lacks B, C" in origin(capsys)) == uses_newest


def test_commands_use_a_provisional_version_and_say_so(says: Says, capsys) -> None:
    version = msgspec.structs.replace(site_of().add_version(), number=0)
    weights = exported(says)
    made = Provisional(ProvisionalId(0, 1, version.model, version.model), version, Coverage(b"", {}), ())
    change_ledger(entries=(), provisionals=(made,))
    assert exported(says) == weights
    says("export", "north", "-o", "model")
    for text in (origin(capsys), says("models", "north"), report(says), Path("model/README.md").read_text()):
        assert "provisional" in text


def test_version_has_shared_statistics_unless_the_operator_chose_local_ones(says: Says) -> None:
    site_of(CLASSIFIER.replace("TensorDataset(inputs,", "TensorDataset(inputs / 100,")).add_version()
    assert device_in(FOLDER, version="newest").load_fitted().statistics == "local"
    assert device_in(FOLDER).load_fitted().statistics == "shared"
    change_setting(FOLDER / "peer.toml", "train", "statistics", "local")
    assert device_in(FOLDER).load_fitted().statistics == "local"
    assert "uses local statistics" in report(says)


def signed_again(*sites: SiteFigures) -> VersionRow:
    """Replace the figures of the only version, and return its row."""
    ((digest, content),) = read_ledger(STATE).entries
    entry = msgspec.msgpack.decode(content, type=LogEntry)
    pairs = zip(entry.evaluations, map(msgspec.msgpack.encode, sites), strict=True)
    signed = tuple(msgspec.structs.replace(one, figures=figures) for one, figures in pairs)
    change_ledger(entries=((digest, msgspec.msgpack.encode(msgspec.structs.replace(entry, evaluations=signed))),))
    return SavedVersions.of(peer_file_in(FOLDER)).row(entry.version)


def test_headline_and_status_use_the_common_test_set_and_json_keeps_the_held_out_figure(says: Says) -> None:
    site_of().add_version(("A", "B", "C"))
    held_out = SetFigures(ACCURACY, 0.889, 0.3, 18)
    row = signed_again(*(SiteFigures(held_out, SetFigures(ACCURACY, one, 0.4, 254)) for one in (1.0, 0.811, 0.811)))
    assert (row.value, row.rows, row.is_held_out) == (pytest.approx(0.889), 54, True)
    assert (
        "accuracy 81.1 % on 254 samples of the common test set" in VersionStatus(state="ready", current=row).in_words()
    )
    assert mentions(report(says), "accuracy 81.1 %</em> on the 254 samples of the common test set … 88.9 %")


def test_report_and_commands_warn_of_rows_that_were_not_matched(says: Says, capsys) -> None:
    site_of().add_version(("A", "B", "C"))
    assert "too high" not in report(says)
    sound = SiteFigures(SetFigures(ACCURACY, 0.9, 0.3, 20))
    sites = [sound, sound, msgspec.structs.replace(sound, has_unmatched_rows=True)]
    for text in (signed_again(*sites).figure, origin(capsys), page := report(says)):
        assert "too high" in text
    assert "No site has trained on its tested samples" not in page
    assert not favours_earlier_models(sites, is_robust=True), "one hostile site must not remove the previous version"
    assert favours_earlier_models(sites[1:], is_robust=True)


def test_the_export_of_a_python_file_says_how_it_was_made_without_a_record(says: Says) -> None:
    site_of().add_version()
    says("export", "north", "-o", "model")
    made = json.loads(Path("model/murmuration.json").read_text())["origin"]
    (program,) = made["programs"]
    assert program["sha256"] == {"team.py": hashlib.sha256(LINEAR.encode()).hexdigest()}
    assert program["optimizers"] == [{"name": "sgd", "groups": [{"lr": 0.1}]}]
    assert (made["sent_bytes"], made["settings"]["method.batch_size"]) == (None, 32)


def test_a_member_that_does_not_train_exports_only_versions(says: Says, capsys) -> None:
    site_of().add_version()
    at_site = exported(says)
    shutil.rmtree(STATE / "snapshots")
    change_setting(FOLDER / "peer.toml", "train", "enabled", False)
    assert exported(says) == at_site
    assert exit_code_of(["export", "north", "--newest", "-o", "m.pt"])
    assert mentions(capsys.readouterr().err, "does not train … murmuration models")
