"""Records what each site of `script_worlds.py` posts, tells its script and waits for. A change must keep the records.

    python -m tests.node.script_records write OLD 0 200     in a checkout from before the change
    python -m tests.node.script_records write NEW 0 200
    python -m tests.node.script_records compare OLD NEW     list the worlds that differ; `diff` shows the lines

The even seeds are those of `script_worlds.drawn`. Most odd ones have two events and scores, and some another protocol.
trio's ready tasks run in the order of their start here, so a further task does not shuffle all others.
"""

import random
import sys
from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import structlog
import trio
from trio._core import _run

from peer.learning.trainer_supervisor import LearningProgress
from peer.train.client import protocol
from peer.versions.posts import PostBoard
from tests.doubles.thread_script import ThreadProcess
from tests.node import script_worlds, worlds
from tests.node.script_worlds import EPOCHS, LOST, Event, plan_of

SHOWN_POSTS = {
    "position": repr,
    "course": lambda course: repr(course).replace(", is_of_minority=False", ""),  # a field after 0.10.0
    "script-run": lambda run: (run.number, run.is_waiting, run.is_in_loop),
    "run": lambda run: (run.generation, run.keeps_failing, run.has_script_failed),
    "site": lambda site: (site.generation, site.stage),
    "whole": lambda joint: (joint.round, sorted(joint.missing)),
    "offer": lambda offer: (offer.generation, offer.round, offer.best == offer.newest),
    "candidates": lambda found: (found.generation, len(found.models), sorted(found.awaited)),
}
"""The parts of each post that follow from the seed."""


def drawn(seed):
    if seed % 2 == 0:
        return script_worlds.drawn(seed // 2)
    rng = random.Random(f"script records/{seed}")
    rows = rng.choice([(20, 20), (20, 20, 20), (80, 40, 20), (20, 20, 20, 20)])
    kinds = rng.choices(("cut", "slow cut", "stop", "kill"), k=2)
    last = rng.choice((17, EPOCHS, LOST if kinds[1] == "kill" else EPOCHS))
    events = [
        Event(kinds[0], (rng.randrange(1, len(rows)),), rng.randint(2, 3), rng.randint(5, 9)),
        Event(kinds[1], (rng.randrange(1, len(rows)),), rng.randint(11, 13), last),
    ]
    settings = rng.choice([{}, {}, {"rounds__repeats": 0.0}, script_worlds.SKIPPING, {}])
    recipe = rng.choice(["hops"] * 8 + ["a2cid2"] * 2)  # rounds of MoDeST can take no virtual time
    if recipe != "hops":  # they go on exchanging while they wait, so an outage would take minutes
        events = []
    return plan_of(seed, rows, events, recipe=recipe, has_scores=rng.random() < 0.7, **settings)


class Record:
    """The lines of each site. A line is left out if it repeats the last one of its kind."""

    def __init__(self):
        self.lines = defaultdict(list)
        self._last = {}

    def note(self, kind, value):
        site = worlds.running.get().name
        if self._last.get((site, kind)) != (text := str(value)):
            self._last[site, kind] = text
            self.lines[site].append(f"{trio.current_time():.3f} {site} {kind}: {text}")

    def note_posts(self, _, posts):
        for name in sorted(posts.keys() & SHOWN_POSTS.keys()):
            self.note(name, posts[name] and SHOWN_POSTS[name](posts[name]))

    def note_command(self, _, command):
        if isinstance(command, protocol.RunRequest):
            self.note("directions", command.directions)
            if type(command.request).__name__ == "SetResult":
                self.note("end", "the version is the result")
            if rounds_apart := getattr(getattr(command.request, "site", None), "rounds_apart", 0):
                self.note("return", (command.request.round, rounds_apart))
        elif isinstance(command, protocol.EndTraining | protocol.Release):
            self.note("end", (type(command).__name__, getattr(command, "awaits_version", False)))

    def note_state(self, _, state):
        self.note("wait", "done" if state == "done" else "none")

    def note_wait(self, _, reason, detail=""):
        self.note("wait", f"{reason} {detail}")


def _watched(owner, name, note):
    method = getattr(owner, name)

    def noting(*arguments):
        note(*arguments)
        return method(*arguments)

    return patch.object(owner, name, noting)


def record_of(seed):
    """Play a world, and return its lines. The last ones have the result, or the reason why the world has not ended."""
    record = Record()
    with (
        patch.object(_run, "_r", SimpleNamespace(seed=lambda _: None, shuffle=list.reverse)),
        _watched(PostBoard, "publish", record.note_posts),
        _watched(ThreadProcess, "send", record.note_command),
        _watched(LearningProgress, "enter", record.note_state),
        _watched(LearningProgress, "wait_for", record.note_wait),
    ):
        try:
            result = worlds.played(drawn(seed), worlds.Family("", drawn, script_worlds.run))
        except ExceptionGroup as error:
            ending = [f"end failure: {_first_cause(error)!r}"]
        else:
            last_models = [site.last_model is not None and site.last_model.tolist() for site in result.sites]
            ending = [
                f"end version: {result.counts.tolist()}",
                f"end scripts: {last_models}",
                f"end notes: {result.notes}",
            ]
    lines = [line for site in sorted(record.lines) for line in record.lines[site]]
    return [*sorted(lines, key=lambda line: float(line.split()[0])), *ending]


def _first_cause(error):
    return _first_cause(error.exceptions[0]) if isinstance(error, ExceptionGroup) else error


def write(folder, seeds):
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    folder.mkdir(parents=True, exist_ok=True)
    for seed in seeds:
        (folder / f"{seed:03}.txt").write_text("\n".join(record_of(seed)) + "\n")


def _by_kind(path):
    """Return the lines of each site and kind, without their times."""
    found = defaultdict(list)
    for line in path.read_text().splitlines():
        head, _, value = line.partition(": ")
        _, *site, kind = head.split()
        found[kind if site else f"final {kind}", *site].append(value)
    return found


def compare(old, new):
    """Print the worlds of `new` that differ, by the kind of line. Return their number."""
    paths, seeds = sorted(new.glob("*.txt")), defaultdict(list)
    different = [path for path in paths if path.read_text() != (old / path.name).read_text()]
    for path in different:
        before, now = _by_kind(old / path.name), _by_kind(path)
        kinds = {key[0] for key in {*before, *now} if before[key] != now[key]}
        for kind in kinds or ["only times"]:
            seeds[kind].append(path.stem)
    for kind in sorted(seeds):
        print(f"{kind}: {len(seeds[kind])} ({' '.join(seeds[kind])})")
    print(f"{len(different)} of {len(paths)} worlds differ")
    return len(different)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["write", folder, first, stop]:
            write(Path(folder), range(int(first), int(stop)))
        case ["compare", old, new]:
            sys.exit(min(1, compare(Path(old), Path(new))))
        case _:
            sys.exit(__doc__)
