"""Shows whether real daemons kept the pace of their scenario: the table of returns, and warnings."""

from collections.abc import Iterator

from netsim.results.run_folder import LiveRecord, RunRecord

RETURN_HEADINGS = ("peer", "planned", "online", "delay")
NEVER = "never"
MAX_SLOWDOWN = 1.5
MAX_LOAD = 2.0  # for each core
MAX_DELAY = 0.05  # of the run's duration
MAX_EVENT_DELAY_S = 2.0  # five polls


def return_rows(record: RunRecord) -> list[tuple[str, ...]]:
    """Return a row under `RETURN_HEADINGS` for each daemon's start after second 0. A simulation has none."""
    rows: list[tuple[str, ...]] = []
    for one in () if record.live is None else record.live.returns:
        real = (
            (NEVER, "-") if one.online_s is None else (_seconds(one.online_s), _seconds(one.online_s - one.planned_s))
        )
        rows.append((record.peers[one.peer].name, _seconds(one.planned_s), *real))
    return rows


def pace_warnings(record: RunRecord) -> list[str]:
    """Return a sentence for each kind of delay in a real run. A simulation has none."""
    live = record.live
    if live is None:
        return []
    return [*_slow_steps(live), *_late_returns(live, record.outcome.at_s), *_late_events(live), *_load(live)]


def _slow_steps(live: LiveRecord) -> Iterator[str]:
    if live.slowdown is not None and live.slowdown > MAX_SLOWDOWN:
        yield (
            f"local steps took {live.slowdown:.1f} times as long as world.step_s plans, so the daemons did fewer rounds"
            " in a second than a simulation; raise world.step_s, or use fewer peers or a quieter machine"
        )


def _late_returns(live: LiveRecord, duration_s: float) -> Iterator[str]:
    total = len(live.returns)
    delays_s = [one.online_s - one.planned_s for one in live.returns if one.online_s is not None]
    if late_s := [delay_s for delay_s in delays_s if delay_s > MAX_DELAY * duration_s]:
        yield (
            f"{len(late_s)} of {total} returns came up to {_seconds(max(late_s))} late, because a daemon needs time to"
            " start; those peers were offline for longer than in a simulation, so lengthen the scenario's times"
        )
    if num_missed := total - len(delays_s):
        yield (
            f"{num_missed} of {total} returns never happened, because the daemon was still starting when the run or its"
            " session ended; leave more time after a return"
        )


def _late_events(live: LiveRecord) -> Iterator[str]:
    for planned, actual in live.late_rounds:
        yield f"the event for round {planned} came in round {actual}; raise `world.step_s` for longer rounds"
    if live.event_delay_s > MAX_EVENT_DELAY_S:
        yield f"events came up to {_seconds(live.event_delay_s)} after their time; use fewer peers or a quieter machine"


def _load(live: LiveRecord) -> Iterator[str]:
    if live.load_mean > MAX_LOAD * live.cores:
        yield (
            f"the machine had a mean load of {live.load_mean:g} on {live.cores} cores, so the daemons waited for"
            " processors; use fewer peers or a quieter machine"
        )


def _seconds(value: float) -> str:
    return f"{value:.1f} s"
