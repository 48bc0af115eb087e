"""Imports go one way, and what is heavy stays where it belongs: read from the source, and tried in fresh processes."""

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PACKAGES = ("aggregation", "murmuration", "netsim", "peer", "topology")

BELOW_SHELLS = ("peer.system.atomic", "peer.system.hashing", "peer.core", "peer.errors", "peer.identity")
# Layer -> our packages that it may import. The longest prefix decides to which layer a module belongs.
ARROWS = {
    "topology": ("topology",),
    "aggregation": ("aggregation", "topology"),
    "peer.core": ("peer.core", "aggregation", "topology"),
    "peer.net": ("peer.net", *BELOW_SHELLS, "peer.release"),
    "peer.net.content": ("peer.net", *BELOW_SHELLS, "peer.store"),
    "peer.store": ("peer.store", *BELOW_SHELLS, "topology"),
    "peer": ("peer", "aggregation", "topology"),
    "murmuration": ("murmuration", "netsim", "peer"),
    "netsim": ("netsim", "peer", "aggregation", "topology"),
}
DECIDES_WITHOUT_IO = ("topology", "aggregation", "peer.core")
IO_AND_CHANCE = {"trio", "libp2p", "time", "random", "socket", "asyncio", "threading", "subprocess"}
TORCH_ALLOWED = (
    "aggregation",
    "netsim.emulation",  # judges what daemons have stored
    "netsim.virtual",  # computes models; no part of a daemon
    "peer.cli.swarm.templates",  # files for teams to begin with
    # The trainer process, and the commands that use a trained model.
    "peer.export",
    "peer.script",
    "peer.inference",
    "peer.tasks",
    "peer.train.conventions",
    "peer.train.data",
    "peer.train.doctor",
    "peer.train.evaluation",
    "peer.train.hardware",
    "peer.train.batches",
    "peer.train.local_task",
    "peer.train.models",
    "peer.train.private",
    "peer.train.oracles",
    "peer.train.tensors",
    "peer.train.trainer",
)
# Each of these imports only earlier ones.
TRAINING = ("peer.train", "peer.readers", "peer.tasks", "peer.script", "peer.flower", "peer.inference", "peer.export")
KERNEL = (
    "aggregation.method",
    "peer.core.rounds.delivery",
    "peer.core.rounds.exchange",
    "peer.core.rounds.feeds",
    "peer.core.rounds.gathering",
    "peer.core.rounds.hops",
    "peer.core.rounds.snapshots",
    "peer.core.rounds.stragglers",
    "peer.core.rounds.sums",
    "peer.learning.protocols.hop_exchange",
    "peer.learning.protocols.round_exchange",
    "peer.learning.protocols.round_parts",
    "peer.learning.protocols.rounds",
    "peer.learning.protocols.snapshot_files",
    "peer.train.client.requests",
    "peer.train.trainer.learner",
    "peer.train.trainer.local_steps",
    "peer.train.trainer.mixing",
    "peer.train.trainer.part",
    "peer.train.trainer.rounds",
    "peer.train.trainer.saving",
)
PARTS = (
    "peer.core.merge",
    "peer.core.rounds.deltas",
    "peer.core.rounds.pace",
    "peer.core.rounds.partners",
    "peer.core.rounds.stream",
    "peer.core.run",
    "peer.core.versions",
    "peer.learning.factory",
    "peer.learning.parts",
    "peer.learning.pauses",
    "peer.learning.protocols.merge",
    "peer.learning.protocols.secret_merge",
    "peer.train.client.app_requests",
    "peer.train.client.data_requests",
    "peer.train.client.event_requests",
    "peer.train.client.merge_requests",
    "peer.train.client.version_requests",
    "peer.flower",
    "peer.script",
    "peer.train.trainer.kinds",
    "peer.train.trainer.merges",
    "peer.train.trainer.parts",
    "peer.versions",
)


@functools.cache
def modules() -> dict[str, Path]:
    """Every module of ours by its dotted name; a package is named like its folder."""
    found = {}
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


@functools.cache
def imports_of(module: str) -> frozenset[str]:
    """Dotted names that a module imports anywhere in its file, but for `if TYPE_CHECKING`."""
    tree = ast.parse(modules()[module].read_text(encoding="utf-8"))
    return frozenset(name for statement in tree.body for name in _imports_in(statement, module))


def _imports_in(node: ast.AST, module: str) -> Iterator[str]:
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        assert node.level == 0, f"{module}: relative import"
        for alias in node.names:
            full = f"{node.module}.{alias.name}"
            yield full if full in modules() else str(node.module)
    elif not isinstance(node, ast.expr):  # no expression contains a statement
        is_for_type_checkers = isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test)
        for child in node.orelse if is_for_type_checkers else ast.iter_child_nodes(node):
            yield from _imports_in(child, module)


def is_within(module: str, prefix: str) -> bool:
    return module == prefix or module.startswith(f"{prefix}.")


def layer_of(module: str) -> str:
    return max((layer for layer in ARROWS if is_within(module, layer)), key=len)


def ours(imported: str) -> bool:
    return imported.partition(".")[0] in PACKAGES


def decides_without_io(module: str) -> bool:
    return any(is_within(module, layer) for layer in DECIDES_WITHOUT_IO)


def brings_torch(imported: str) -> bool:
    return is_within(imported, "torch") or is_within(imported, "safetensors.torch")


def top(imported: str) -> str:
    return imported.partition(".")[0]


def against_the_arrows(module: str) -> list[str]:
    allowed = ARROWS[layer_of(module)]
    return [name for name in imports_of(module) if ours(name) and not any(is_within(name, good) for good in allowed)]


def test_imports_follow_the_arrows() -> None:
    assert not {module: wrong for module in modules() if (wrong := against_the_arrows(module))}


def test_there_is_no_cycle() -> None:
    graph = {module: {name for name in imports_of(module) if name in modules()} - {module} for module in modules()}
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError, which names the cycle


def test_the_packages_of_training_import_only_earlier_ones() -> None:
    for place, package in enumerate(TRAINING):
        imported = {name for module in modules() if is_within(module, package) for name in imports_of(module)}
        assert imported
        assert not {name for name in imported for later in TRAINING[place + 1 :] if is_within(name, later)}


def test_the_kernel_imports_no_part() -> None:
    assert {*KERNEL, *PARTS} <= modules().keys()
    imports = [(module, name) for module in KERNEL for name in imports_of(module)]
    assert [(module, name) for module, name in imports if any(is_within(name, part) for part in PARTS)] == []


@functools.cache
def classes_in(module: str) -> dict[str, ast.ClassDef]:
    tree = ast.parse(modules()[module].read_text(encoding="utf-8"))
    return {node.name: node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}


def ancestors(module: str, name: str) -> Iterator[tuple[str, str]]:
    """The module and the name of each class of ours from which this one inherits."""
    homes = [one for one in (module, *sorted(imports_of(module))) if one in modules()]
    for base in classes_in(module)[name].bases:
        parent = ast.unparse(base).partition("[")[0].rpartition(".")[2]
        home = next((one for one in homes if parent in classes_in(one) and (one, parent) != (module, name)), None)
        if home is not None:
            yield home, parent
            yield from ancestors(home, parent)


def private_names(module: str, name: str) -> set[str]:
    """The private methods of a class, and the private members of `self` that it uses."""
    nodes = list(ast.walk(classes_in(module)[name]))
    methods = {node.name for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)}
    members = {node.attr for node in nodes if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self"}
    return {one for one in methods | members if one.startswith("_") and not one.endswith("__")}


def test_no_class_overrides_or_uses_a_private_name_of_the_kernel() -> None:
    classes = [(module, name) for module in modules() for name in classes_in(module)]
    heirs = [(one, parent) for one in classes for parent in ancestors(*one) if parent[0] in KERNEL]
    assert (("peer.core.rounds.hops", "HopCore"), ("peer.core.rounds.exchange", "ExchangeCore")) in heirs
    assert not {one: shared for one, parent in heirs if (shared := private_names(*one) & private_names(*parent))}


def parts_that_differ(module: str, imported: str) -> tuple[str, str] | None:
    """The two parts of the smallest package that contains both: `peer.cli` and `peer.net`, for example."""
    here, there = module.split("."), imported.split(".")
    for depth, (one, other) in enumerate(zip(here, there, strict=False), start=1):
        if one != other:
            return ".".join(here[:depth]), ".".join(there[:depth])
    return None


def test_no_two_packages_import_each_other() -> None:
    """This counts imports for type checkers too. Only two files of one folder may need each other's types."""
    graph: dict[str, set[str]] = {}
    for module, path in modules().items():
        of_packages = re.findall(r"^\s+from ([\w.]+) import", path.read_text(encoding="utf-8"), re.MULTILINE)
        for imported in {*imports_of(module), *of_packages} & modules().keys():
            parts = parts_that_differ(module, imported)
            if parts and (imported in imports_of(module) or parts != (module, imported)):
                graph.setdefault(parts[0], set()).add(parts[1])
    graphlib.TopologicalSorter(graph).prepare()


def test_folders_say_what_they_are_for() -> None:
    inits = [path for path in modules().values() if path.name == "__init__.py"]
    assert [path for path in inits if not ast.get_docstring(ast.parse(path.read_text(encoding="utf-8")))] == []


def io_and_chance_in(module: str) -> set[str]:
    return {top(name) for name in imports_of(module)} & IO_AND_CHANCE


def test_decisions_are_made_without_io_and_chance() -> None:
    deciding = filter(decides_without_io, modules())
    assert not {module: wrong for module in deciding if (wrong := io_and_chance_in(module))}


def test_libp2p_stays_in_one_folder() -> None:
    users = {module for module in modules() if {top(name) for name in imports_of(module)} & {"libp2p", "multiaddr"}}
    assert users
    assert not {module for module in users if not is_within(module, "peer.net")}


def test_torch_stays_out_of_the_daemon() -> None:
    users = {module for module in modules() if any(brings_torch(name) for name in imports_of(module))}
    assert users
    assert not {module for module in users if not any(is_within(module, prefix) for prefix in TORCH_ALLOWED)}


@pytest.mark.parametrize(
    ("imported", "unwanted"),
    [
        ("peer.launch", {"torch", "sklearn", "scipy", "matplotlib"}),
        ("peer.planning.checks", {"torch", "libp2p", "trio", "numpy", "networkx"}),
        ("peer.net.links, peer.net.content.download", {"torch", "libp2p"}),
        ("topology, topology.registry, topology.families", {"torch", "numpy", "networkx"}),
        ("peer.cli.status, peer.cli.run, peer.status.view", {"torch", "libp2p", "trio", "numpy"}),
        ("aggregation", {"torch", "numpy"}),
        ("peer.train.trainer.kinds, peer.script.leader, peer.tasks.file", {"pyarrow", "pandas"}),
    ],
)
def test_a_fresh_process_imports_nothing_heavy(imported: str, unwanted: set[str]) -> None:
    program = f"import sys, {imported}; print(*{{name.partition('.')[0] for name in sys.modules}})"
    loaded = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True)
    assert not set(loaded.stdout.split()) & unwanted


def test_the_rules_would_be_noticed_when_broken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The reader sees imports in functions and in `else` branches, and overlooks those for type checkers only."""
    source = (
        "from typing import TYPE_CHECKING\n"
        "if TYPE_CHECKING:\n    import torch\nelse:\n    import time\n"
        "def f():\n    from random import choice\n    import libp2p.host\n"
    )
    path = tmp_path / "module.py"
    path.write_text(source)
    monkeypatch.setitem(modules(), "peer.core.made_up", path)
    assert imports_of("peer.core.made_up") == {"typing", "time", "random", "libp2p.host"}
    assert io_and_chance_in("peer.core.made_up") == {"time", "random", "libp2p"}
    path.write_text("import netsim.virtual, peer.core.rounds.snapshots\nfrom peer.node.node import Node\n")
    imports_of.cache_clear()
    assert sorted(against_the_arrows("peer.core.made_up")) == ["netsim.virtual", "peer.node.node"]
    imports_of.cache_clear()


def test_the_short_tests_import_no_system_tests() -> None:
    short = (path for path in (ROOT / "tests").rglob("*.py") if not path.is_relative_to(ROOT / "tests" / "system"))
    imports_system = re.compile(r"^\s*(from|import) tests\.system\b", re.MULTILINE)
    assert [path for path in short if imports_system.search(path.read_text(encoding="utf-8"))] == []
