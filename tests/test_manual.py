"""What the README and the pages under docs/ show is what works."""

import re
import tomllib
from collections.abc import Iterable, Iterator
from itertools import takewhile
from pathlib import Path

import click
import msgspec
import pytest
import torch

from docs.tools import reference, scenarios
from netsim.scenario.checks import check_scenario
from netsim.scenario.reading import read_scenario
from netsim.scenario.scenario_file import Scenario
from peer.cli import main
from peer.cli.init import PORTS
from peer.config.declarations import declared_settings, settings_by_path
from peer.config.peer_file import DataSettings, PeerFile, TrainSettings
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile, example_swarm
from peer.config.template import swarm_toml
from peer.core.versions.log import KEPT_SHARE
from peer.planning.checks import check_components
from peer.planning.fitting import PATIENCE
from peer.release import VERSION
from peer.train.client.settings import TrainConfig
from peer.train.trainer.rounds import Trainer
from tests.conformance.mixer_checks import checks_for
from tests.manual import ROOT, USER_PAGES, blocks, lines_of, spans, text_of
from topology.families.hops import Hops
from topology.registry import ComponentSpec

GENERATED = [ROOT / "docs" / "reference" / name for name in (*reference.PAGES, *scenarios.PAGES)]
NOT_FOR_USERS = ("architecture.md", "files.md")
DOCS = [ROOT / "docs" / "architecture.md", *sorted((ROOT / "docs").glob("*/*.md"))]
DETAILS = tuple(
    name
    for page in DOCS
    if page not in GENERATED
    and page.name not in NOT_FOR_USERS
    and (name := str(page.relative_to(ROOT))) not in USER_PAGES
)
RELEASED_LINKS = (
    "../README.md#quick-start",
    "architecture.md#the-same-scenario-with-real-daemons",
    "research/methods.md#your-own-rule",
    "research/simulation.md#your-own-study",
    "training/scripts.md",
    "training/tasks.md#a-python-file",
)
OTHER_PROGRAMS_OPTIONS = {"--user", "--profile"}  # of journalctl and docker compose
PAGES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "benchmarks" / "README.md",
    *DOCS,
]


def test_python_runs() -> None:
    (code,) = blocks("docs/research/methods.md", "python")
    vectors = torch.randn(7, 5, generator=torch.Generator().manual_seed(0))
    names = {"vectors": vectors}
    exec(code, names)
    assert names["center"].shape == (5,)


def test_the_team_s_file_learns(tmp_path: Path) -> None:
    """The page's task is a part of the example that it names, and learns that example's data."""
    code = blocks("docs/training/tasks.md", "python")[0]
    assert (ROOT / "examples/wine/wine.py").read_text(encoding="utf-8").startswith(code)
    (tmp_path / "wine.py").write_text(code)
    config = TrainConfig(
        swarm=bytes(32),
        seed=1,
        node="clinic",
        task=ComponentSpec("file", {"file": str(tmp_path / "wine.py"), "params": {"hidden": 32}}),
        step=ComponentSpec("adam", {"lr": 0.01}),
        data=DataSettings(path=ROOT / "examples/wine/north.csv"),
        local_epochs=20,
        train=TrainSettings(device="cpu", checkpoint_every_s=0.0),
        folder=tmp_path / "state",
    )
    trainer = Trainer(config)
    trainer.open()
    assert trainer.train(0).accuracy > 0.85


def test_the_rule_of_the_readme_passes_the_checks_of_all_rules() -> None:
    (code,) = blocks("README.md", "python")
    names = {}
    exec(code, names)
    rule = names["Closer"](names["Closer"].Config())
    for check in checks_for(rule):
        check(rule)


def test_the_manual_is_short_enough_to_read() -> None:
    words = {page: len(page.read_text(encoding="utf-8").split()) for page in DOCS if page not in GENERATED}
    assert len(words) <= 30
    assert sum(words.values()) <= 35_000
    assert words[ROOT / "docs" / "architecture.md"] <= 3000
    assert len(text_of("README.md").split()) <= 900


def test_no_page_for_users_names_an_edition() -> None:
    assert [page for page in (*USER_PAGES, *DETAILS) if re.search(r"[Ee]dition \d", text_of(page))] == []


def test_the_scenario_can_be_run(tmp_path: Path) -> None:
    path = tmp_path / "blackout.toml"
    path.write_text(blocks("docs/research/simulation.md", "toml")[0], encoding="utf-8")
    check_scenario(read_scenario(path), str(path))


@pytest.mark.parametrize("settings", blocks("docs/research/methods.md", "toml"))
def test_settings_are_accepted(settings: str, tmp_path: Path) -> None:
    """In place of the same keys of the file that `murmuration init` writes."""
    text = swarm_toml(example_swarm())
    for key in tomllib.loads(settings)["method"]:
        line = next(line for line in settings.splitlines() if line.startswith(f"{key} = "))
        text = re.sub(rf"^#?{key} = .*$", line.replace("\\", "\\\\"), text, count=1, flags=re.MULTILINE)
    path = tmp_path / "swarm.toml"
    path.write_text(text, encoding="utf-8")
    swarm = read_swarm_file(path)
    check_components(swarm, path)
    mixer = tomllib.loads(settings)["method"].get("mixer", {"name": "linear"})
    assert msgspec.to_builtins(swarm.method.mixer)["name"] == mixer["name"]


def broken(links: Iterable[str], page: Path) -> list[str]:
    """Return the links on `page` whose file or heading does not exist."""

    def works(link: str) -> bool:
        target, _, anchor = link.partition("#")
        found = (page.parent / target) if target else page
        if not (anchor and found.exists()):
            return found.exists()
        headings = re.findall(r"^#+ (.*)$", found.read_text(encoding="utf-8"), re.MULTILINE)
        return anchor in {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}

    return [link for link in links if not works(link)]


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CONTRIBUTING.md"], ids=lambda page: page.name)
def test_links_and_pictures_lead_somewhere(page: Path) -> None:
    links = re.findall(r'(?:\]\(| src="| srcset=")(?!https?:)([^)"\s]+)[)"]', page.read_text(encoding="utf-8"))
    assert broken(links, page) == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_rows_of_tables_are_whole(page: Path) -> None:
    assert re.findall(r"^\|.*[^|\n]$", page.read_text(encoding="utf-8"), re.MULTILINE) == []


def test_links_of_released_versions_still_work() -> None:
    assert broken(RELEASED_LINKS, ROOT / "docs" / "architecture.md") == []


def test_messages_and_comments_name_the_present_pages() -> None:
    folders = (
        "aggregation",
        "benchmarks",
        "deploy",
        "docs/tools",
        "examples",
        "murmuration",
        "netsim",
        "peer",
        "topology",
    )
    suffixes = (".py", ".md", ".toml", ".yaml", ".ipynb", ".service", ".sh")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in suffixes]
    texts = [path.read_text(encoding="utf-8") for path in (*files, ROOT / "Dockerfile", ROOT / "Makefile")]
    named = {link for text in texts for link in re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", text)}
    assert len(named) > 10
    assert broken(named, ROOT / "README.md") == []


def test_commands_of_the_readme_fit_its_width() -> None:
    code = "".join(block for language in ("sh", "shell", "python") for block in blocks("README.md", language))
    assert [line for line in code.splitlines() if len(line) > 92] == []  # 830 pixels on GitHub


def test_the_users_pages_are_listed() -> None:
    assert [page for page in (*USER_PAGES[1:], *DETAILS) if f"]({page})" not in text_of("README.md")] == []


def commands(group: click.Group, before: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], set[str]]]:
    """Yield the words and the options of each command and group below `group`."""
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        yield (*before, name), {"--help", *(word for one in command.params for word in one.opts + one.secondary_opts)}
        if isinstance(command, click.Group):
            yield from commands(command, (*before, name))


@pytest.fixture(scope="module")
def known() -> dict[tuple[str, ...], set[str]]:
    return dict(commands(main.cli))


@pytest.mark.parametrize("page", [*USER_PAGES, *DETAILS, "CHANGELOG.md"])
def test_commands_and_options_exist(page: str, known: dict[tuple[str, ...], set[str]]) -> None:
    anywhere = set().union(*known.values(), OTHER_PROGRAMS_OPTIONS)
    for words in [*(line.words for line in lines_of(page)), *(span.split() for span in spans(page))]:
        is_whole = words[0] == "murmuration" and len(words) > 1
        own = tuple(takewhile(lambda word: word != "--", words[is_whole:]))
        options = {word for word in own if re.fullmatch(r"--?[a-z][a-z-]*", word)}
        if is_whole or (own[:1] in known and own[0] != "demo" and "=" not in own):  # no scenario or setting
            is_group = len(own) > 1 and any(len(name) == 2 and name[0] == own[0] for name in known)
            name = own[: 1 + is_group]
            assert name in known, words
            assert options <= known[name], words
        elif words[0] in options:
            assert options <= anywhere, words
        elif words[0] == "make" and len(words) > 1:
            assert f"\n{words[1]}:" in text_of("Makefile"), words
        for extras in re.findall(r"pip install '\S*\[(.*?)\]", " ".join(words)):
            offered = tomllib.loads(text_of("pyproject.toml"))["project"]["optional-dependencies"]
            assert set(extras.split(",")) <= offered.keys(), words


@pytest.mark.parametrize("page", [*USER_PAGES, *DETAILS, "CHANGELOG.md"])
def test_settings_exist(page: str) -> None:
    tables: dict[str, set[str]] = {}
    for file in (PeerFile, SwarmFile, Scenario):
        for name, setting in declared_settings(file).items():
            if setting.section is not None:
                tables.setdefault(name, set()).update(declared_settings(setting.section))
    code = " ".join([*spans(page), *blocks(page, "sh")])
    named = set(re.findall(r"(?<![\w/.-])([a-z]+)\.(?!(?:py|toml|jsonl?|csv)\b)([a-z_]+)", code))
    for block in map(tomllib.loads, blocks(page, "toml")):
        named |= {(table, key) for table, keys in block.items() if isinstance(keys, dict) for key in keys}
    of_script = ("steps", "round", "score", "step", "shared", "epochs", "batches", "range")
    named -= {("swarm", name) for name in of_script}
    assert [f"{table}.{key}" for table, key in named if table in tables and key not in tables[table]] == []


def test_the_table_of_changeable_settings_is_complete() -> None:
    rows = [row for row in text_of("docs/training/swarms.md").splitlines() if "| yes" in row]
    named = {word.strip("[]") for row in rows for word in re.findall("`(.+?)`", row)}
    changeable = [path for path, one in settings_by_path(SwarmFile).items() if one.change != "never"]
    assert [path for path in changeable if named.isdisjoint({path, path.partition(".")[0]})] == []


def test_ports_and_figures_are_those_of_the_code() -> None:
    peer, swarm = PeerFile(), example_swarm()
    for page, words in [
        ("docs/training/network.md", f"port from {PORTS[0]} to {PORTS[-1]}"),
        ("docs/training/operations.md", f"After {PATIENCE} rounds without"),
        ("docs/training/operations.md", f"to {swarm.rounds.rest_max_s / 60:g} minutes at most"),
        ("docs/training/operations.md", f"{peer.data.reload_after_s:g} seconds after the last change"),
        ("docs/training/operations.md", f"up to {(peer.store.max_bytes + peer.store.content_bytes) >> 30} GiB"),
        ("docs/training/data-protection.md", f"about {peer.data.reload_after_s:g} seconds later"),
        ("docs/start/how-it-works.md", f"at most {swarm.limits.max_members:,}"),
        ("docs/training/models.md", f"at least {100 * KEPT_SHARE:.0f} % as many samples"),
        ("docs/training/models.md", f"{swarm.rounds.version_patience} by default"),
        ("docs/concepts/averaging.md", f"Up to {Hops.Config().complete_up_to} members send"),
        ("CHANGELOG.md", f"\n## {VERSION}\n"),
        ("CITATION.cff", f"\nversion: {VERSION}\n"),
    ]:
        assert words in text_of(page), page
    (port,) = re.findall(r"localhost:(\d+)", text_of("docs/training/containers.md"))
    assert f":{port}" in text_of("deploy/compose.yaml")


def test_examples_and_deployment_files_that_pages_name_exist() -> None:
    text = " ".join(map(text_of, [*USER_PAGES, *DETAILS]))
    named = re.findall(r"(?<![\w/])(?:examples|deploy)/[\w./-]*\w", text)
    assert len(named) > 20
    assert [name for name in named if not (ROOT / name).exists()] == []


def test_files_that_pages_and_comments_name_exist() -> None:
    folders = ("aggregation", "benchmarks", "netsim", "peer", "topology")
    sources = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.suffix in (".py", ".c", ".h")]
    named = re.compile(rf"(?<![\w/.])(?:{'|'.join(folders)}|tests)/[a-z0-9_/]+\.(?:py|c|h)\b")
    missing = {
        f"{path.relative_to(ROOT)}: {name}"
        for path in (*PAGES, ROOT / "CONTRIBUTING.md", ROOT / "Makefile", *sources)
        for name in named.findall(path.read_text(encoding="utf-8"))
        if not (ROOT / name).exists()
    }
    assert not missing
