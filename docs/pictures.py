"""Makes the manual's pictures: `python -m docs.pictures [NAME ...]`. All but the first suit light and dark.

demo      a recording of `make demo`, sped up
page      a screenshot of `murmuration open`, while the four hospitals of the quick start train on loopback
routers   three pairs from the measured table in benchmarks/README.md
blackout  the scenario in docs/research/simulation.md, with fewer peers and more rounds
"""

# ruff: noqa: S603  # all commands are this project's

import base64
import contextlib
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

import murmuration
from docs.recording import screens_of, write_gif
from netsim.experiments.report.page_colours import in_page_colours
from netsim.experiments.report.style import own_settings, svg
from peer.config.template import change_setting
from tests.manual import ROOT, blocks, text_of
from tests.page.browser import PROGRAM, running_browser

IMAGES = ROOT / "docs" / "images"
COMMAND = (sys.executable, "-m", "peer.cli.main")
HOSPITALS = ("cleveland", "budapest", "zurich", "long-beach")
LIMIT_S = 600


class Colours(NamedTuple):
    """The colours of the web page."""

    paper: str
    ink: str
    soft: str
    line: str
    main: str
    warning: str


SCHEMES = {
    "light": Colours("#fbfcfd", "#16232e", "#566775", "#c3ced6", "#0a716d", "#8f4c00"),
    "dark": Colours("#16212a", "#e6edf2", "#9db0bf", "#3d5062", "#55c7ba", "#f2b661"),
}


def demo(folder: Path) -> None:
    """Record the command of `make demo` on a terminal."""
    (folder / "examples").symlink_to(ROOT / "examples")
    options = re.search(r"/murmuration demo (.*) \$\(DEMO\)", text_of("Makefile"))[1]
    write_gif("make demo", screens_of([*COMMAND, "demo", *options.split()], folder), IMAGES / "demo.gif")


def page(folder: Path) -> None:
    """Run the quick start, and photograph the founder's page."""
    if PROGRAM is None:
        sys.stderr.write("The screenshots are kept, because Chromium is not installed.\n")
        return

    def does(*words: str) -> str:
        return subprocess.run([*COMMAND, *words], cwd=folder, check=True, stdout=subprocess.PIPE, text=True).stdout

    def sets_up(name: str, *words: str) -> None:
        does(*words, name, "--data", str(ROOT / f"examples/heart/{name}.csv"), "-y", "--listen", "/ip4/127.0.0.1/tcp/0")
        change_setting(folder / name / "peer.toml", "identity", "name", name)

    def starts(name: str) -> None:
        daemon = daemons.enter_context(subprocess.Popen([*COMMAND, "run", name], cwd=folder, stderr=subprocess.DEVNULL))
        daemons.callback(daemon.terminate)

    def waits_for(pattern: str) -> None:
        end, status = time.monotonic() + LIMIT_S, [*COMMAND, "status", founder, "--json"]
        while not re.search(
            pattern, subprocess.run(status, cwd=folder, capture_output=True, text=True, check=False).stdout
        ):
            if time.monotonic() > end:
                sys.exit(f"The status of {founder} did not match {pattern} within {LIMIT_S} s.")
            time.sleep(5)

    founder, *others = HOSPITALS
    with contextlib.ExitStack() as daemons:
        sets_up(
            founder,
            "swarm",
            "new",
            "--test",
            str(ROOT / "examples/heart/test.csv"),
            "--start-members",
            str(len(HOSPITALS)),
        )
        starts(founder)
        does("backup", founder, "backup")  # otherwise the page asks for one
        waits_for("members: 1 of")
        ticket = does("invite", founder, "--uses", "3").strip()
        for name in others:
            sets_up(name, "join", "--no-run", ticket)
        for name in others:
            starts(name)
        waits_for(r'"version": ?{"state": ?"ready"')
        waits_for(r'"gain": ?{')
        for name in HOSPITALS:
            does("evaluate", name, str(ROOT / "examples/heart/test.csv"))
        with running_browser(folder / "profile") as browser:
            for scheme in SCHEMES:
                browser.open(re.search(r"http://\S+", does("open", founder, "--no-open"))[0], width=1200, scheme=scheme)
                browser.wait_for(f"document.querySelector('#counts')?.textContent === '{len(HOSPITALS)} online'")
                browser.wait_for("document.querySelector('#chart polyline') !== null")
                height = browser.evaluate("document.querySelector('main').getBoundingClientRect().bottom + 24")
                clip = {"x": 0, "y": 0, "width": 1200, "height": height, "scale": 1}
                image = browser.call("Page.captureScreenshot", clip=clip, captureBeyondViewport=True)["data"]
                (IMAGES / f"page-{scheme}.png").write_bytes(base64.b64decode(image))


def figures(name: str, width: float, height: float) -> Iterator[tuple[Figure, Colours]]:
    """Yield an empty figure for each scheme, and save it. The same drawing gives the same bytes."""
    for scheme, colours in SCHEMES.items():
        style = {"font.size": 10, "text.color": colours.ink, "axes.facecolor": colours.paper}
        style |= dict.fromkeys(("axes.edgecolor", "axes.labelcolor", "xtick.color", "ytick.color"), colours.soft)
        with mpl.rc_context(style):
            figure = Figure(figsize=(width, height), facecolor=colours.paper, layout="constrained")
            yield figure, colours
            figure.savefig(IMAGES / f"{name}-{scheme}.png", dpi=120, metadata={"Software": None})


def routers(_folder: Path) -> None:
    """Draw the path that models took between two sites, for three pairs of routers."""
    cases = {
        "One site has an open port": ("public", "restricted"),
        "Both routers block incoming connections": ("restricted", "restricted"),
        "One of these routers is symmetric": ("restricted", "symmetric"),
    }
    for figure, colours in figures("routers", 8, 4.6):
        for axes, (title, pair) in zip(figure.subplots(len(cases)), cases.items(), strict=True):
            axes.set_title(title, loc="left", fontweight="bold", fontsize=10)
            _two_sites(axes, colours, pair, is_relayed=_measured_path(*pair) == "relay")


def _measured_path(one: str, other: str) -> str:
    """Return the cell of two kinds of NAT in the measured table."""
    table = re.search(r"^\| \| public \|.*?\n\n", text_of("benchmarks/README.md"), re.MULTILINE | re.DOTALL)[0]
    head, *rows = ([cell.strip(" *") for cell in line.split("|")[1:]] for line in table.strip().splitlines())
    return next(row[head.index(other)] for row in rows if row[0] == one)


def _two_sites(axes: Axes, colours: Colours, pair: tuple[str, str], *, is_relayed: bool) -> None:
    def box(x: float, y: float, text: str, colour: str) -> None:
        frame = {"boxstyle": "round,pad=0.45", "facecolor": colours.paper, "edgecolor": colour}
        axes.text(x, y, text, ha="center", va="center", bbox=frame)

    axes.set(xlim=(0, 10), ylim=(-0.65, 1.35))
    axes.set_axis_off()
    is_punched = not is_relayed and "public" not in pair
    axes.plot([0.6, 3.2, 5, 6.8, 9.4], [0, 0, int(is_relayed), 0, 0], color=colours.main, linewidth=3)
    if is_punched:
        axes.plot([3.2, 5, 6.8], [0, 1, 0], color=colours.soft, linestyle="--", linewidth=1)
    if is_punched or is_relayed:
        box(5, 1, "a member relays the models" if is_relayed else "a relay introduces them", colours.soft)
    for site, router, name, kind in zip((0.6, 9.4), (2.3, 7.7), ("anna", "ben"), pair, strict=True):
        box(site, 0, name, colours.main)
        box(router, 0, "open port" if kind == "public" else f"{kind}\nrouter", colours.warning)
    path = "relayed" if is_relayed else "punched hole" if is_punched else "direct"
    axes.text(5, -0.4, path, ha="center", va="center", color=colours.main)


def blackout(folder: Path) -> None:
    """Simulate the blackout, and draw the graph before, during and after it, above the accuracy."""
    scenario = next(block for block in blocks("docs/research/simulation.md", "toml") if 'name = "blackout"' in block)
    (folder / "blackout.toml").write_text(scenario, encoding="utf-8")
    smaller_and_longer = {"peers.count": 50, "topology.family.degree": 10, "rounds.total": 100, "measure.every_s": 3.0}
    runs = murmuration.simulate(folder / "blackout.toml", smaller_and_longer, seeds=[1], out=folder / "runs", workers=1)
    with own_settings():
        (IMAGES / "blackout.svg").write_bytes(in_page_colours(svg(runs.plot("disaster").figure)))


PICTURES = {"demo": demo, "page": page, "routers": routers, "blackout": blackout}

if __name__ == "__main__":
    for chosen in sys.argv[1:] or PICTURES:
        with tempfile.TemporaryDirectory() as scratch:
            PICTURES[chosen](Path(scratch))
