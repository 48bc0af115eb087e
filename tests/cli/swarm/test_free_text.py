"""`swarm new -y` keeps free text on the device, and shows the data that all members will see."""

from collections.abc import Callable
from pathlib import Path

import pytest

from peer.cli.main import EXIT_CONFIG
from peer.config.reading import read_swarm_file
from peer.tasks.pretrained import tasks
from tests.cli.clinic import LISTEN
from tests.cli.conftest import Says

NEW = ("swarm", "new", "clinic", "--data", "own.csv", "--no-train", *LISTEN)
REMARKS: dict[str, tuple[str, Callable[[int], str]]] = {
    "all differ": ("seen", lambda row: f"Miller {row} called about the result"),
    "a few sentences": ("seen", lambda row: ("Miller called about it", "lives with Miller now")[row % 2]),
    "mostly none": ("seen", lambda row: "Miller has a relapse" if row == 7 else ("none", "ok")[row % 2]),
    "single names": ("seen", lambda row: f"Miller{row}" if row % 10 == 0 else "none"),
    "by its name": ("Nurse's notes", lambda row: ("Miller", "ok")[row % 2]),
    "named like a target": ("diagnosis", lambda row: f"like Miller in {row}" if row % 20 == 0 else "flu"),
}


def write_table(kind: str) -> None:
    name, cell = REMARKS[kind]
    rows = [f"{30 + row * 7 % 41},the {row} cases,{('no', 'yes')[row % 3 == 0]},{cell(row)}" for row in range(60)]
    Path("own.csv").write_text("\n".join([f"age,text,ill,{name}", *rows]))


def parameters() -> dict[str, object]:
    return dict(read_swarm_file(Path("clinic/swarm.toml")).task.params)


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("task", ["table", "text"])
@pytest.mark.parametrize("kind", REMARKS)
def test_remarks_are_neither_classes_nor_categories(
    says: Says, kind: str, task: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tasks, "ask_model", lambda _ask, proposed: {"model": proposed})
    write_table(kind)
    says(*NEW, "--task", task, "-y")
    assert parameters()["classes"] == ["no", "yes"]
    assert "Miller" not in Path("clinic/swarm.toml").read_text()


def test_free_text_becomes_classes_only_if_the_founder_lists_them(says: Says) -> None:
    write_table("mostly none")
    assert "seen has free text" in says(*NEW, "--param", "target=seen", "-y", code=EXIT_CONFIG)
    assert not Path("clinic").exists()
    says(*NEW, "--param", "target=seen", "--param", 'classes=["none", "ok"]', "-y")
    assert parameters()["classes"] == ["none", "ok"]


def test_a_founder_who_is_asked_may_share_all_values(says: Says) -> None:
    write_table("mostly none")
    shown = says(*NEW, "--name", "clinic", "--task", "table", given="seen\n*\n" + "\n" * 6)
    assert "[Miller has a relapse, none, ok]" in shown
    assert parameters()["classes"] == ["Miller has a relapse", "none", "ok"]


def test_the_scale_of_an_amount_and_the_rows_of_a_test_set_are_shown(says: Says) -> None:
    write_table("mostly none")
    shown = says(*NEW, "--param", "target=age", "--test", "own.csv", "-y")
    assert "  age: mean 50, spread 10\n" in shown
    assert "        30, the 0 cases, yes, none\n" in shown
    assert "free text in: text, seen\n" in shown
