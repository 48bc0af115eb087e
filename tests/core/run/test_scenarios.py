"""Plays the scenarios in `scenarios/` against the real `Run` and its table of phases, without daemons.

A scenario begins with `## its name`. Its lines change what the site `me` knows, and `>` states what it then decides.

    sites a b me=2      the sites, with their weights
    swarm repeats=0     `rounds.repeats`, `total`, `wait` (`last_wait_s`), `forgotten` (a share), and `lockstep`
    a,b epoch=3 ended   the members' posts (`POSITION`, `COURSE`) or states (`STATES`); `a no:ended` takes one back
    me epoch=3 report   the local loop (`LOOP`). With `report`, the script reports that position. With `saved`, the
                        daemon starts with it and with the given course. `mixed` means that a first mix is over.
    facts agree over    the facts of the learning loop (`FACTS`)
    time 30             seconds

An epoch has ten steps and takes one round, and the run has 20 epochs. All begin in round 50.
"""

from pathlib import Path

import pytest

from peer.core.marks import mark_of, marks_of
from peer.core.rounds.attendance import CatchUp
from peer.core.run.course import Call, Course, Repeat
from peer.core.run.loops import Loops
from peer.core.run.phases import PHASES, Fact, row_of
from peer.core.run.position import Position, Restart
from peer.core.run.run import Run
from peer.core.run.steering import LocalLoop

EPOCH = 10
POSITION = {"epoch", "round", "ended", "fixed", "missed", "pace", "pass", "length"}
COURSE = {"call", "kept", "moving", "finished", "declined", "repeat"}
STATES = {"offline", "starting", "failing", "done", "lacking", "late"}
LOOP = {"waypoint", "starts", "returns", "kept_with", "dropped_with", "slow", "new_loop", "mixed", "report", "saved"}
FACTS = {"ended": Fact.LOOP_HAS_ENDED, "over": Fact.ROUNDS_ARE_OVER, "version": Fact.NEEDS_VERSION, "agree": Fact.NONE}


def position_of(site):
    epoch_steps = int(site.get("pass", EPOCH))
    return Position(
        round=int(site.get("round", 50)),
        steps=float(site["epoch"]) * epoch_steps,
        pace=0.0 if "ended" in site else float(site.get("pace", 1)) * epoch_steps,
        pass_steps=epoch_steps,
        epoch_steps=epoch_steps,
        missed_epochs=float(site.get("missed", 0)),
        has_ended="ended" in site,
        length=float(site.get("length", 20)) * epoch_steps,
        follows="fixed" not in site,
    )


def course_of(site):
    """`call=50:a+b` is the call of a and b in round 50. `repeat=3:15:a` has gone back to epoch 3 for a."""
    call, repeats = None, ()
    if "call" in site:
        round, callers = site["call"].split(":")
        call = Call(int(round), marks_of(callers.split("+")), "kept" in site)
    if "repeat" in site:
        first, last, callers = site["repeat"].split(":")
        repeats = (Repeat(float(first), float(last), marks_of(callers.split("+"))),)
    repeated = sum(one.last - one.first for one in repeats)
    return Course(b"", call, int(site.get("declined", 0)), "moving" in site, "finished" in site, repeated, repeats)


class Scenario:
    def __init__(self):
        self.weights, self.sites, self.swarm, self.facts = {}, {}, {}, {}
        self.run, self.reported, self.catch_up, self.now = Run(Course(), None), None, None, 0.0
        self.rows = set()

    def take(self, line):
        head, *words = line.split()
        values = dict(word.partition("=")[::2] for word in words)
        if head == "sites":
            self.weights = {name: float(weight or 1) for name, weight in values.items()}
            self.sites = {name: self.sites.get(name, {}) for name in values}
        elif head == "time":
            self.now = float(words[0])
        elif head in ("swarm", "facts"):
            self._change(getattr(self, head), values, {"repeats", "total", "wait", "forgotten", "lockstep", *FACTS})
        else:
            for name in head.split(","):
                self._change(self.sites[name], values, POSITION | COURSE | STATES | LOOP)
            self._take_events(values)

    def _change(self, target, values, known):
        for key, value in values.items():
            assert key.removeprefix("no:") in known, key
            target.pop(key[3:]) if key.startswith("no:") else target.update({key: value})

    def _take_events(self, values):
        me = self.sites["me"]
        if "report" in values:
            self.reported = position_of(me)
        if "returns" in values:
            self.reported = None
        if "new_loop" in values:
            self.catch_up = None
        if "saved" in values:
            self.run, self.reported = Run(course_of(me), position_of(me) if "epoch" in me else None), None
        for key in values.keys() & {"kept_with", "dropped_with", "slow"}:
            mates = None if key == "slow" else frozenset(filter(None, values[key].split("+")))
            self.catch_up = CatchUp(int(me.get("round", 50)), key == "kept_with", mates)

    def _with(self, state):
        return {name for name, site in self.sites.items() if state in site and name != "me"}

    def _loops(self):
        forgotten = float(self.swarm.get("forgotten", 0))
        others = {name: site for name, site in self.sites.items() if name != "me"}
        positions = {name: position_of(site) for name, site in others.items() if "epoch" in site}
        return Loops(
            own_id="me",
            shares={name: (1 - forgotten) * one / sum(self.weights.values()) for name, one in self.weights.items()},
            forgotten={0: forgotten} if forgotten else {},
            positions=positions | ({"me": self.run.reported} if self.run.reported else {}),
            courses={name: course_of(site) for name, site in others.items()} | {"me": self.run.course},
            online=self.sites.keys() - self._with("offline") - self._with("failing"),
            starting=self._with("starting"),
            failing=self._with("failing"),
            done=self._with("done"),
            lacking=self._with("lacking") if "mixed" in self.sites["me"] else None,
            late=self._with("late"),
            most_repeats=float(self.swarm.get("repeats", 1)),
            total_rounds=int(self.swarm.get("total", 0)),
            last_wait_s=float(self.swarm.get("wait", 180)),
            has_lockstep="lockstep" in self.swarm,
        )

    def _loop(self):
        me = self.sites["me"]
        return LocalLoop(
            round=int(me.get("round", 50)),
            steps=round(float(me.get("epoch", 0)) * int(me.get("pass", EPOCH))),
            pass_steps=int(me.get("pass", 0)),
            num_starts=int(me.get("starts", 1)),
            num_returns=int(me.get("returns", 0)),
            waypoint=round(float(me["waypoint"]) * EPOCH) if "waypoint" in me else None,
            is_starting="starting" in me,
            is_finished="finished" in me,
            catch_up=self.catch_up,
        )

    def decision(self):
        local = Fact.NONE if "agree" in self.facts else Fact.MODELS_DIFFER
        for name in self.facts:
            local |= FACTS[name]
        self.run.take_report(self.reported, self._loop())
        loops, loop = self._loops(), self._loop()
        directions = self.run.directions(loops, loop, self.now)
        situation = self.run.situation(self._loops(), loop, local, self.now)
        row, course, placed = row_of(local | situation.facts), self.run.course, self.run.position
        self.rows.add(row)
        parts = [
            row.phase.value,
            situation.awaited and f"waits for {'+'.join(sorted(situation.awaited))}",
            situation.limit_s and f"up to {situation.limit_s:g} s",
            Fact.ALL_HAVE_ENDED in situation.facts and "all have ended",
            directions.position and f"goal {_epoch(directions.position)}",
            directions.restart is not Restart.NONE and f"from {directions.restart.value}",
            directions.makes_up and "makes up",
            {True: "keeps waypoint", False: "drops waypoint"}.get(directions.keeps_waypoint),
            placed is not self.run.reported and f"posts {_epoch(placed)} at {placed.pace:g} steps a round",
            course.call
            and f"call {course.call.round}:{self._names(course.call.sites)}" + " kept" * course.call.has_kept,
            course.is_moving and "moving",
            course.is_finished and "finished",
            course.declined and f"declined {course.declined}",
            *(f"repeats {one.first:g} to {one.last:g}" for one in course.repeats),
            *(f"lacked {self._names({one.site})} {_span(one)}" for one in course.outages),
        ]
        return ", ".join(filter(None, parts))

    def _names(self, marks):
        return "+".join(name for name in self.sites if mark_of(name) in marks) or "a forgotten site"


def _epoch(position):
    return f"{position.steps / position.epoch_steps:g}"


def _span(outage):
    return f"since {outage.first:g}" if outage.last is None else f"{outage.first:g} to {outage.last:g}"


def scenarios():
    for path in sorted(Path(__file__).with_name("scenarios").glob("*.txt")):
        for text in path.read_text(encoding="utf-8").split("## ")[1:]:
            name, *lines = filter(None, text.splitlines())
            yield name, lines


def played(lines):
    """Return the scenario, and its lines with the real decisions."""
    scenario, result = Scenario(), []
    for line in lines:
        if not line.startswith(">"):
            scenario.take(line)
        result.append(f"> {scenario.decision()}" if line.startswith(">") else line)
    return scenario, result


@pytest.mark.parametrize("lines", [pytest.param(lines, id=name) for name, lines in scenarios()])
def test_scenario(lines):
    assert any(line.startswith(">") for line in lines)
    assert played(lines)[1] == lines


def test_each_row_of_the_table_has_a_scenario():
    assert set(PHASES) == {row for _, lines in scenarios() for row in played(lines)[0].rows}
