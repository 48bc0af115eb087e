"""Warns of a finished run that did not do what its scenario asked for."""

import re

from netsim.results.run_folder import RunRecord

NO_PEERS = re.compile(r"\b0 peers\b|^partition (0 \+ \d+|\d+ \+ 0)$")  # by text, because some events never list peers


def remarks(record: RunRecord) -> list[str]:
    """Return what a user must know about a finished run: outdated curves, and events that had no effect."""
    end_s, found = record.outcome.at_s, []
    if not record.measured_after:
        found.append("its curves are too low, because an older version also measured unmixed models: use a new --out")
    elif not record.network and (record.events or record.scenario.get("churn")):
        found.append("an older version made it, which ignored paths and places, and gave early times: use a new --out")
    if record.measured_less:
        chosen = ", ".join(f"{key} = {value}" for key, value in record.measured_less.items())
        found.append(f"to save time, it was measured with {chosen}; --set measure.adaptive=false measures everything")
    budgets = ("gradients", "bytes", "time_s") if record.scenario.get("variant") else ("gradients", "bytes")
    if any(record.scenario.get("stop", {}).get(key) for key in budgets):
        if record.outcome.reason == "rounds":
            found.append("its rounds ended before its budget was used; --set rounds.total=0 uses all of it")
        elif record.outcome.reason == "no more work":
            found.append("it did not use its budget, because the peers stopped training or sending")
    for number, entry in enumerate(record.scenario.get("timeline", ())):
        if (at_s := entry.get("at_s")) is not None and at_s > end_s:
            late = f"timeline[{number}] at {at_s:g} s did not happen, because the run ended at {end_s:.3g} s"
            found.append(f"{late}: --set 'timeline[{number}].at_s={end_s / 2:.2g}' moves it")
        elif record.last_round is not None and (entry.get("at_round") or 0) > record.last_round:
            late = f"timeline[{number}] did not happen, because the run ended in round {record.last_round}"
            found.append(f"{late}: --set 'timeline[{number}].at_round={record.last_round // 2}' moves it")
    return found + missed_events(record)


def missed_events(record: RunRecord) -> list[str]:
    """Return a warning for each event that has chosen no peer."""
    return [
        f"warning: the event {event.name} at {event.at_s:.3g} s hit no peer; give it a larger share, count or area"
        for event in record.events
        if NO_PEERS.search(event.text)
    ]
