"""The cost of mixing: `python -m benchmarks.mixing [--parts peers nodes files] [--repeats 3] [--width 1000000] ...`.

Three parts, each a table, and one JSON line at the end. With one thread, times are those of the processor, user and
system, so that other programs on the machine do not count. With `--threads`, the part `peers` uses the clock.
Set `GOMP_SPINCOUNT=1000` with it, as a trainer does. Otherwise torch's threads spin for seconds on busy cores.
The fastest repeat counts, because by chance `malloc` gives some results new pages, which cost up to half of an average.

    peers   our rules against ByzFL's on the same 20 vectors of 10⁶ float32, in turn, in the same run: times, their
            ratio, how far the results are apart, and our peak memory over what was there before, in vectors
    nodes   one round of 10,000 nodes with 2,410 parameters and 8 neighbours each, for every rule of the registry
            that needs no evaluator
    files   one node with 10⁸ parameters and 8 neighbours in files: time over that of reading the same bytes, and how
            far resident memory rises

Targets: ByzFL's time at least 6 times ours in geometric mean, and never less than ours; at most 2 vectors of memory
for rules that are coefficients. ByzFL is no dependency (it would bring torchvision): without it that part is left
out; `pip install --no-deps byzfl==0.0.11 scipy` gets it.
"""

import argparse
import functools
import importlib.util
import json
import math
import sys
import tempfile
import time
import types
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.table import Table
from torch import Tensor

from aggregation.errors import AggregationError
from aggregation.mixers import registry
from aggregation.mixers.aggregate import aggregate
from aggregation.mixers.base import CoefMixer, Mixer
from aggregation.neighbourhood import Ctx, Gathered, Meta, Neighbourhood
from aggregation.param_space import ParamSpace, Segment
from aggregation.seeding import rows_rng
from aggregation.store import Store
from benchmarks.measuring import forget_peak, peak_bytes, resident_bytes
from peer.system.atomic import atomic_write
from peer.system.native import speed_up_mixing
from peer.train.tensors import Snapshots, tensor_file

# N vectors, B nodes, K slots, D and W entries of a model


TARGET_RATIO = 6.0


@dataclass(frozen=True)
class Pair:
    """A rule that both have; `theirs` names classes with arguments, applied one after the other."""

    rule: str
    theirs: tuple[tuple[str, dict[str, Any]], ...]
    ours: str
    params: dict[str, Any] = field(default_factory=dict)
    n: int = 20
    about_zero: bool = False
    """ByzFL measures lengths from zero, we from the local model. So our rule gets a local model of zeros."""
    differs: str = ""
    """Why the results are not the same, where they are not."""


def _premixed(rule: str, pre: dict[str, Any], theirs: str, about_zero: bool = False, differs: str = "") -> Pair:
    arguments = {{"tau": "c"}.get(key, key): value for key, value in pre.items() if key != "name"}
    chain: tuple[tuple[str, dict[str, Any]], ...] = ((theirs, arguments), ("Average", {}))
    ours = {"pre": [pre], "rule": {"name": "linear"}}
    return Pair(rule, chain, "premixed", ours, about_zero=about_zero, differs=differs)


PAIRS = (
    Pair("average", (("Average", {}),), "linear"),
    Pair("median", (("Median", {}),), "median"),
    Pair("trimmed mean", (("TrMean", {"f": 4}),), "trimmed-mean", {"f": 4}),
    Pair("Krum", (("Krum", {"f": 4}),), "krum", {"f": 4}, differs="theirs has one more distance in the score"),
    Pair("Multi-Krum", (("MultiKrum", {"f": 4}),), "multi-krum", {"f": 4}, differs="as Krum"),
    Pair("geometric median", (("GeometricMedian", {}),), "geometric-median", {"nu": 0.1}),
    Pair("MDA, n = 10", (("MDA", {"f": 2}),), "mda", {"f": 2}, n=10),
    Pair("MoNNA", (("MoNNA", {"f": 4}),), "nna", {"f": 4}),
    Pair("centred clipping", (("CenteredClipping", {}),), "self-centred-clipping", {"tau": 100.0}, about_zero=True),
    _premixed("NNM, average", {"name": "nnm", "f": 4}, "NNM"),
    _premixed("bucketing, average", {"name": "bucketing", "s": 2}, "Bucketing"),
    _premixed("clipping, average", {"name": "clipping", "tau": 2.0}, "Clipping", about_zero=True),
    _premixed("ARC, average", {"name": "arc", "f": 4}, "ARC", about_zero=True),
)


def measure_against_byzfl(width: int, repeats: int, rules: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Run every pair, or those that use one of our `rules`; returns one row each, none when ByzFL is not there."""
    byzfl = _import_byzfl()
    if byzfl is None:
        return []
    num = max(pair.n for pair in PAIRS)
    vectors_ND = torch.randn(num, width, generator=torch.Generator().manual_seed(0))
    vectors_ND *= torch.linspace(1, 2, num)[:, None]  # distances that float32 can tell apart: theirs are in float32
    pairs = [pair for pair in PAIRS if not rules or pair.ours in rules]
    return [_measure_pair(pair, byzfl, vectors_ND[: pair.n], repeats) for pair in pairs]


@functools.cache
def _import_byzfl() -> types.ModuleType | None:
    """Import ByzFL's aggregators only: the package as a whole imports torchvision and plotting."""
    spec = importlib.util.find_spec("byzfl")
    if spec is None or spec.submodule_search_locations is None:
        return None
    package = types.ModuleType("byzfl")
    package.__path__ = list(spec.submodule_search_locations)
    sys.modules["byzfl"] = package
    return importlib.import_module("byzfl.aggregators")


def _measure_pair(pair: Pair, byzfl: types.ModuleType, vectors_ND: Tensor, repeats: int) -> dict[str, Any]:
    mixer = registry.build(pair.ours, pair.params)
    _call(mixer, vectors_ND[:, :1000], about_zero=pair.about_zero)  # what is loaded on first use counts for nobody
    _about_zero(*vectors_ND.shape)
    forget_peak()
    before = resident_bytes()
    ours_D = _call(mixer, vectors_ND, about_zero=pair.about_zero)
    rise_bytes = peak_bytes() - before
    theirs_s, ours_s, given_ND = [], [], torch.empty_like(vectors_ND)
    for _ in range(repeats):
        rules = [getattr(byzfl, name)(**arguments) for name, arguments in pair.theirs]
        theirs_D = given_ND.copy_(vectors_ND)  # some of theirs overwrite their input
        began = _clock()
        for rule in rules:
            theirs_D = rule(theirs_D)
        theirs_s.append(_clock() - began)
        theirs_D = theirs_D.clone()
        given_ND.copy_(vectors_ND)  # both find the same in the cache
        began = _clock()
        _call(mixer, given_ND, about_zero=pair.about_zero)
        ours_s.append(_clock() - began)
    return {
        "rule": pair.rule,
        "byzfl_ms": 1000 * min(theirs_s),
        "ours_ms": 1000 * min(ours_s),
        "ratio": min(theirs_s) / min(ours_s),
        "memory_vectors": rise_bytes / (4 * vectors_ND.shape[1]),
        "coefficients": isinstance(mixer, CoefMixer),
        "largest_difference": float((ours_D - theirs_D).abs().max()),
        "differs": pair.differs,
    }


def _clock() -> float:
    return time.process_time() if torch.get_num_threads() == 1 else time.perf_counter()


def _call(mixer: Mixer, vectors_ND: Tensor, *, about_zero: bool) -> Tensor:
    if not about_zero:
        return aggregate(mixer, vectors_ND)
    zeros_1D, meta, ctx = _about_zero(*vectors_ND.shape)
    return mixer(Neighbourhood.dense(zeros_1D, vectors_ND[None], meta), ctx)[0]


@functools.cache
def _about_zero(n: int, width: int) -> tuple[Tensor, Meta, Ctx]:
    """Return the other inputs of a rule whose local model is zero. Like the vectors, they are built only once."""
    meta = Meta.single(range(n)).weighed(torch.full((1, n), 1 / n, dtype=torch.float64))
    space = ParamSpace([Segment("all", 0, (width,), "weight")])
    ctx = Ctx.single(t=0, lr=0.0, neighbours=n, space=space, rng=rows_rng(0, "benchmark", [0], [0]))
    return torch.zeros(1, width), meta, ctx


def geometric_mean(ratios: list[float]) -> float:
    """Return the n-th root of the product."""
    return math.exp(sum(math.log(ratio) for ratio in ratios) / len(ratios))


def show_against_byzfl(rows: list[dict[str, Any]], console: Console) -> None:
    """Print the table."""
    if not rows:
        console.print("ByzFL is not installed: `pip install --no-deps byzfl==0.0.11 scipy`")
        return
    mean = geometric_mean([row["ratio"] for row in rows])
    table = Table(title=f"ByzFL's time over ours: {mean:.1f} in geometric mean (target {TARGET_RATIO:g})")
    for heading in ("rule", "ByzFL, ms", "ours, ms", "ratio", "memory, vectors", "largest difference", ""):
        table.add_column(heading, justify="left" if heading in ("rule", "") else "right")
    for row in rows:
        table.add_row(
            row["rule"],
            f"{row['byzfl_ms']:.2f}",
            f"{row['ours_ms']:.2f}",
            f"{row['ratio']:.1f}",
            f"{row['memory_vectors']:.1f}",
            f"{row['largest_difference']:.1e}",
            row["differs"],
        )
    console.print(table)


PARAMETERS, NEIGHBOURS = 2410, 8
PARAMS = {"premixed": {"pre": [{"name": "nnm", "f": 1}], "rule": {"name": "geometric-median"}}}


def measure_nodes(num_nodes: int, repeats: int, rules: Sequence[str] = ()) -> list[dict[str, Any]]:
    """Run every rule, or those named; returns one row each, with the reason where one cannot run here."""
    h, ctx = _round(num_nodes)
    return [_measure_rule(name, h, ctx, repeats) for name in rules or registry.names()]


def _round(num_nodes: int) -> tuple[Neighbourhood, Ctx]:
    generator = torch.Generator().manual_seed(0)
    x_BW = torch.randn(num_nodes, PARAMETERS, generator=generator)
    ids_BK = torch.randint(0, num_nodes, (num_nodes, NEIGHBOURS), generator=generator)
    meta = Meta.of(torch.ones_like(ids_BK, dtype=torch.bool), ids=ids_BK, degree=torch.full_like(ids_BK, NEIGHBOURS))
    w_BK = torch.full(ids_BK.shape, 1 / (NEIGHBOURS + 1), dtype=torch.float64)
    zero_B = torch.zeros(num_nodes, dtype=torch.float64)
    ctx = Ctx(
        t=torch.zeros(num_nodes, dtype=torch.int64),
        now=zero_B,
        lr=zero_B,
        neighbours=torch.full((num_nodes,), NEIGHBOURS),
        space=ParamSpace([Segment("w", 0, (240, 10), "weight"), Segment("b", 2400, (10,), "bias")]),
        rng=rows_rng(0, "benchmark", list(range(num_nodes)), [0] * num_nodes),
    )
    return Neighbourhood(x_BW, Gathered(x_BW, ids_BK), meta.weighed(w_BK)), ctx


def _measure_rule(name: str, h: Neighbourhood, ctx: Ctx, repeats: int) -> dict[str, Any]:
    mixer = registry.build(name, PARAMS.get(name))
    times = []
    for _ in range(repeats):
        began = time.process_time()
        try:
            mixer(h, ctx, Store(x=h.own))
        except AggregationError as error:
            return {"rule": name, "time_s": None, "reason": str(error)}
        times.append(time.process_time() - began)
    return {"rule": name, "time_s": min(times), "reason": ""}


def show_nodes(rows: list[dict[str, Any]], console: Console) -> None:
    """Print the table."""
    table = Table(title=f"Seconds per round, {PARAMETERS} parameters, {NEIGHBOURS} neighbours per node")
    for heading in ("rule", "s", ""):
        table.add_column(heading, justify="right" if heading == "s" else "left")
    for row in rows:
        table.add_row(row["rule"], "-" if row["time_s"] is None else f"{row['time_s']:.2f}", row["reason"])
    console.print(table)


NEIGHBOURS = 8
READ_BYTES = 1 << 20
RULES: tuple[tuple[str, dict[str, Any]], ...] = (
    ("linear", {}),
    ("nna", {"f": 2}),
    ("krum", {"f": 2}),
    ("geometric-median", {}),
    ("median", {}),
    ("trimmed-mean", {"f": 2}),
)


def measure_files(width: int, repeats: int, folder: Path) -> list[dict[str, Any]]:
    """Write the files, and mix them by each rule; returns one row each."""
    generator = torch.Generator().manual_seed(0)
    own_D = torch.randn(width, generator=generator)
    paths = [folder / f"{k}.safetensors" for k in range(NEIGHBOURS)]
    for path in paths:
        noise_D = torch.randn(width, generator=generator).mul_(0.1).add_(own_D)
        atomic_write(path, tensor_file({"x": noise_D}).write)
        del noise_D
    return [_measure_rule_on_files(name, params, own_D, paths, repeats) for name, params in RULES]


def _measure_rule_on_files(
    name: str, params: dict[str, Any], own_D: torch.Tensor, paths: list[Path], repeats: int
) -> dict[str, Any]:
    mixer, width = registry.build(name, params), len(own_D)
    ctx = Ctx.single(
        t=0,
        lr=0.0,
        neighbours=NEIGHBOURS,
        space=ParamSpace([Segment("all", 0, (width,), "weight")]),
        rng=rows_rng(0, "benchmark", [0], [0]),
    )
    w = torch.full((1, NEIGHBOURS), 1 / (NEIGHBOURS + 1), dtype=torch.float64)
    reads_s, mixes_s, rises = [], [], []
    for _ in range(repeats):
        reads_s.append(_read(paths))
        neighbourhood = Neighbourhood(own_D[None], Snapshots(paths, width), Meta.single(range(NEIGHBOURS)).weighed(w))
        forget_peak()
        before, began = resident_bytes(), time.process_time()
        mixed_BW = mixer(neighbourhood, ctx)
        mixes_s.append(time.process_time() - began)
        rises.append(peak_bytes() - before - mixed_BW.nbytes)
        del mixed_BW, neighbourhood
    return {
        "rule": name,
        "read_s": min(reads_s),
        "mix_s": min(mixes_s),
        "ratio": min(mixes_s) / min(reads_s),
        "memory_mb": max(rises) / 1e6,
    }


def _read(paths: list[Path]) -> float:
    """Return the time to read all files once, into one buffer that stays in the cache, from the system's page cache.

    Adding up mapped files takes as long. Mixing also pays for the pages of its result, which are new each time.
    """
    buffer = bytearray(READ_BYTES)
    began = time.process_time()
    for path in paths:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass
    return time.process_time() - began


def show_files(rows: list[dict[str, Any]], console: Console) -> None:
    """Print the table."""
    table = Table(title=f"Mixing {NEIGHBOURS} neighbours in files; memory besides own model and result")
    for heading in ("rule", "reading once, s", "mixing, s", "ratio", "memory, MB"):
        table.add_column(heading, justify="left" if heading == "rule" else "right")
    for row in rows:
        table.add_row(
            row["rule"],
            f"{row['read_s']:.2f}",
            f"{row['mix_s']:.2f}",
            f"{row['ratio']:.1f}",
            f"{row['memory_mb']:.0f}",
        )
    console.print(table)


def main() -> None:
    """Parse the command line, measure, print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.mixing", description=__doc__.split("\n", 1)[0])
    parser.add_argument("--parts", nargs="+", choices=["peers", "nodes", "files"], default=["peers", "nodes", "files"])
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--width", type=int, default=1_000_000, help="entries of a vector in the part `peers`")
    parser.add_argument("--nodes", type=int, default=10_000)
    parser.add_argument("--rules", nargs="+", default=[], help="only these rules, in the parts `peers` and `nodes`")
    parser.add_argument("--threads", type=int, default=1, help="threads of torch and of the C code")
    parser.add_argument("--no-c", action="store_true", help="measure a machine without a C compiler")
    parser.add_argument("--file-width", type=int, default=100_000_000, help="entries of a model in the part `files`")
    parser.add_argument("--folder", type=Path, help="where the files go (9 models of them); default: a temporary one")
    options = parser.parse_args()
    torch.set_num_threads(options.threads)
    console, report = Console(), dict[str, Any]()
    if not options.no_c and (why := speed_up_mixing()):
        console.print(f"Mixing runs without its C code: {why}")
    if "peers" in options.parts:
        report["peers"] = measure_against_byzfl(options.width, options.repeats, options.rules)
        show_against_byzfl(report["peers"], console)
    if "nodes" in options.parts:
        report["nodes"] = measure_nodes(options.nodes, options.repeats, options.rules)
        show_nodes(report["nodes"], console)
    if "files" in options.parts:
        with tempfile.TemporaryDirectory(prefix="murmuration-mixing-", dir=options.folder) as folder:
            report["files"] = measure_files(options.file_width, options.repeats, Path(folder))
        show_files(report["files"], console)
    print(json.dumps({"benchmark": "mixing", "repeats": options.repeats, **report}))


if __name__ == "__main__":
    main()
