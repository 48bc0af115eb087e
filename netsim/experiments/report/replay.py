"""The part of a report that replays runs: the graph and the curves, with a slider. `replay.js` draws it."""

from collections.abc import Sequence
from html import escape
from importlib.resources import files
from typing import Any

import msgspec
import numpy as np

from netsim.experiments.report.curves import Pool, Vector, column
from netsim.experiments.report.graph_layout import Points, layout_of
from netsim.experiments.report.graph_plots import ON_PAGE, pictured
from netsim.experiments.report.style import time_unit
from netsim.results.disturbance import ATTACK, disturbances
from netsim.results.histories import GraphState, changes_of, states_at
from netsim.results.run_folder import EventRecord, Run
from netsim.results.twins import accuracy_by_peer, cut_off_peers

MAX_PEERS = 500
MAX_EDGES = 4000  # in one frame
MAX_FRAMES = 120
MAX_EVENTS = 50
ONLINE, OFFLINE, ISOLATED, ATTACKING = "o", "x", "i", "a"

HTML = """<h2>Replay</h2>
<figure id="replay">
<div class="controls"><select aria-label="run"></select><button type="button">Play</button>
<input type="range" min="0" value="0" aria-label="time"><output></output></div>
<div class="views"><div><svg class="graph" viewBox="-40 -40 1080 1080" role="img" aria-label="the graph"></svg></div>
<div><svg class="curves" viewBox="0 0 560 360" role="img" aria-label="accuracy over time"></svg>
<ul class="legend"><li><i class="scale"></i><span class="range"></span><li>&times; offline
<li>&#9678; outside the largest component<li><b>&#9632;</b> attacks<li>&#9675; not measured</ul>
<p class="peer">Point at a peer to see its name and accuracy.</p></div></div>
<figcaption>{caption}</figcaption><noscript>The replay needs JavaScript.</noscript>
<style>{style}</style><script type="application/json">{data}</script><script>{script}</script>
</figure>"""


def replay(pools: Sequence[Pool]) -> str:
    """Return the section with the first run of each pool, or nothing if no run has recorded its graph."""
    chosen = [pool for pool in pictured(pools) if changes_of(pool.runs[0])]
    if not chosen:
        return ""
    data = {"colours": ON_PAGE, "runs": [_replayed(pool.label, pool.runs[0].by_time()) for pool in chosen]}
    caption = f"The first seed of each setting, at up to {MAX_FRAMES} of its measurements."
    if any(len(pool.runs[0].record.peers) > MAX_PEERS for pool in chosen):
        caption += f" The graph shows a random sample of {MAX_PEERS} peers, and the edges between those."
    if any(len(pool.runs[0].record.edges_before) > MAX_EDGES for pool in chosen):
        caption += f" At most {MAX_EDGES:,} edges are drawn."
    folder = files(__package__)
    return HTML.format(
        caption=escape(caption),
        style=(folder / "replay.css").read_text(encoding="utf-8"),
        data=msgspec.json.encode(data).decode().replace("<", "\\u003c"),  # a name must not end the element
        script=(folder / "replay.js").read_text(encoding="utf-8"),
    )


def _replayed(label: str, run: Run) -> dict[str, Any]:
    record, all_s = run.record, column(run.totals, "at_s")
    rows = np.unique(np.linspace(0, len(all_s) - 1, min(len(all_s), MAX_FRAMES)).round().astype(int))
    shown = sorted(np.random.default_rng(record.seed).permutation(len(record.peers))[:MAX_PEERS].tolist())
    states = list(states_at(changes_of(run), all_s[rows].tolist()))
    events = disturbances(record)
    unit = time_unit(all_s[-1])
    curves = {"mean": column(run.totals, "accuracy_mean"), "worst peer": column(run.totals, "accuracy_min")}
    if run.comparison is not None:
        curves["twin"] = run.comparison.curve.twin
    return {
        "label": f"{label}, seed {record.seed}",
        "unit": unit.symbol,
        "times": (all_s[rows] / unit.size).round(3).tolist(),
        "names": [record.peers[peer].name for peer in shown],
        "points": _in_square(layout_of(record)[0][shown]),
        "states": [_states_of(run, state, shown, events) for state in states],
        "online": [len(state.online) for state in states],
        "peers": len(record.peers),
        "accuracy": _percent(accuracy_by_peer(run)[rows][:, shown]),
        "edges": _edge_changes(states, shown),
        "curves": {name: _percent(values[rows]) for name, values in curves.items()},
        "events": [_event(event, unit.size) for event in events[:MAX_EVENTS]],
    }


def _in_square(points: Points) -> Any:
    """Return whole coordinates from 0 to 1000, centred and with y downwards."""
    low, high = points.min(axis=0), points.max(axis=0)
    centred = (points - (low + high) / 2) / max((high - low).max(), 1e-9)
    return (500 + 1000 * centred * (1, -1)).round().astype(int).tolist()


def _states_of(run: Run, state: GraphState, shown: Sequence[int], events: Sequence[EventRecord]) -> str:
    """Return a letter for each shown peer."""
    letters = dict.fromkeys(state.online, ONLINE) | dict.fromkeys(cut_off_peers(run, state), ISOLATED)
    for event in events:
        if event.name == ATTACK and event.at_s <= state.at_s < (event.ends_at_s or np.inf):
            letters |= dict.fromkeys(state.online.intersection(event.peers), ATTACKING)
    return "".join(letters.get(peer, OFFLINE) for peer in shown)


def _edge_changes(states: Sequence[GraphState], shown: Sequence[int]) -> list[list[int]]:
    """Return for each frame the edges that appear or vanish. The edge (a, b) is the number a · len(shown) + b."""
    place = {peer: place for place, peer in enumerate(shown)}
    changes: list[list[int]] = []
    before: set[int] = set()
    for state in states:
        edges = sorted(place[a] * len(shown) + place[b] for a, b in state.edges if a in place and b in place)
        drawn = set(edges[:: -(-len(edges) // MAX_EDGES) or 1])
        changes.append(sorted(drawn ^ before))
        before = drawn
    return changes


def _event(event: EventRecord, unit_s: float) -> dict[str, Any]:
    return {"name": event.name, "at": event.at_s / unit_s, "end": event.ends_at_s and event.ends_at_s / unit_s}


def _percent(values: Vector) -> Any:
    """Return a list for JSON, which writes NaN as null."""
    return (100 * values).round(1).tolist()
