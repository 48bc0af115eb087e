"""Output for people: plain tables, units, and the views of `murmuration status` and `murmuration run`.

Texts may come from remote peers. So they are never read as markup, and control characters are escaped.
`rich` is imported only when something is shown, because it is slow to import.
"""

import contextlib
import re
import sys
import textwrap
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from aggregation.features import Feature
from peer.cli.advice import for_device
from peer.cli.formatting import UNKNOWN, bytes_, number, plain_table, seconds, share
from peer.config.features import SCRIPT_HAS_ENDED
from peer.control.calls import HISTORY, STATUS, VIEW, Call, Empty
from peer.control.client import NoAnswerError, NoDaemonError, RequestRefusedError
from peer.core.messages import HARMLESS_FAULTS
from peer.core.routing.reachability import ReachStatus
from peer.evaluation.metrics import ACCURACY, AUC, format_metric, uncertainty
from peer.monitoring.diagnostics import why_alone
from peer.quoting import escape_unprintable, listed, short_id
from peer.status.device import (
    SCHEMA,
    DataStatus,
    NeighbourRow,
    Notice,
    PrivacyStatus,
    SharedStatus,
    Status,
    WeightRow,
    describe_common_metric,
    progress_of,
    round_time_line,
    version_line,
)
from peer.status.jobs import queue_line
from peer.status.members import PeerRow
from peer.status.recent_rounds import Role, round_table
from peer.status.waiting import Wait

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.text import Text

    from peer.config.peer_file import PeerFile
    from peer.status.history import Point

LABEL_WIDTH = 12
NEARLY_ALL = 0.9  # of its expected weight
MAX_NAMES = 8  # of neighbours in the short view
SHORT_ROUNDS = 3  # in the short view
SAMPLED = "a new sample in each round"
OF_TRAINING = (
    "round",
    "loss",
    "model distance",
    "model age",
    "neighbours",
    "sites count",
    "trainer",
    "saved",
    "labels",
)
"""The rows that a site of jobs lacks, because each job has its own."""


class SwarmView(msgspec.Struct, frozen=True, kw_only=True):
    """The problems and members in a `peer.status.view.View`, whose module is too slow to import for `status`."""

    cares: tuple[Notice, ...]
    members: tuple[PeerRow, ...]


def status_of(peer: PeerFile) -> Status:
    """Return the status of a device's daemon. Raises `NoAnswerError`."""
    return decode(STATUS.send_raw(peer))


def history_of(peer: PeerFile) -> Sequence[Point]:
    """Return a device's learning curve, from its daemon or else from its state folder."""
    from peer.status.history import RoundHistory, Since
    from peer.store.state_files import HISTORY_FILE

    try:
        return HISTORY.send(peer, Since()).points
    except NoDaemonError:
        return RoundHistory(peer.store.folder / HISTORY_FILE).points


def decode(answer: bytes) -> Status:
    """Decode a status document. Raises `NoAnswerError` if it has another schema."""
    status = STATUS.decode(answer)
    if status.schema != SCHEMA:
        raise NoAnswerError(f"the daemon has status schema {status.schema}, this command {SCHEMA}; update one")
    return status


def swarm_view_of(peer: PeerFile) -> SwarmView | None:
    """Return the daemon's problems and members. None if it serves only its status, as while its key is in use."""
    with contextlib.suppress(NoAnswerError, RequestRefusedError):
        return Call(VIEW.method, VIEW.path, Empty, SwarmView).send(peer)
    return None


def wrapped(head: str, text: str, width: int, *, indent: int) -> list[str]:
    """Wrap `text` after `head`. A path or a `command` stays on one line, so that it can be copied."""
    joined = re.sub(r"`[^`]*`", lambda command: command[0].replace(" ", "\0"), escape_unprintable(text))
    lines = textwrap.wrap(
        joined,
        width,
        initial_indent=escape_unprintable(head),
        subsequent_indent=" " * indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


def short_view(status: Status, swarm: SwarmView | None, folder: Path, width: int) -> Text:
    """Return the progress, the neighbours and the problems of a device. The last line is the gain, if it is known."""
    from rich.text import Text

    rows = _short_rows(status, swarm, folder, _last_rounds(status))
    return Text("\n").join([*_labelled(rows, width), *_gain(status)])


def piped_view(status: Status, swarm: SwarmView | None, folder: Path, width: int) -> RenderableType:
    """Return the short view and the rest of the long one, because scripts read both. No row appears twice."""
    from rich.console import Group

    rows = _short_rows(status, swarm, folder)
    shown_labels = {label for label, value in rows if value}
    rest = [(label, value) for label, value in _rows(status) if label not in shown_labels]
    unwrapped = _labelled(rest, sys.maxsize)
    return Group(*_labelled(rows, width), *unwrapped, *_links(status, swarm), *_gain(status))


def _labelled(rows: Sequence[tuple[str, str]], width: int) -> list[Text]:
    """Return the rows that have a value, with their labels right-aligned."""
    from rich.text import Text

    lines = []
    rows = [(escape_unprintable(label), value) for label, value in rows if value]
    indent = max(LABEL_WIDTH, *(len(label) for label, _ in rows)) + 2
    for label, value in rows:
        line = Text("\n".join(wrapped(f"{label}  ".rjust(indent), value, width, indent=indent)))
        line.stylize("bold yellow" if label == "attention" else "dim", 0, indent)
        lines.append(line)
    return lines


def _short_rows(
    status: Status, swarm: SwarmView | None, folder: Path, last_rounds: Sequence[tuple[str, str]] = ()
) -> list[tuple[str, str]]:
    """Return rows that change at most once a round."""
    problems = status.notices if swarm is None else swarm.cares
    is_explained = any(problem.topic == "trainer" and status.state == "waiting" for problem in problems)
    waiting = _waiting(status)
    is_training = status.state in ("gathering", "mixing") or status.wait_reason == Wait.NEXT_ROUND
    rows = [
        ("device", status.name or _names(swarm).get(status.peer) or short_id(status.peer)),
        ("swarm", status.swarm),
        ("state", "training" if is_training else status.state + ("" if is_explained else waiting)),
        ("jobs", _jobs(status)),
        ("budget", "" if status.epsilon_left is None else f"ε = {status.epsilon_left:.3g} is left for further jobs"),
        ("members", "" if status.jobs is None else _members_online(status)),
        ("not checked", _not_judged(status)),
        ("round", _round(status) if status.state != "relay" else ""),
        ("version", version_line(status)),
        *_metrics(status),
        ("data", _data(status.data)),
        (AUC, _ranked(status)),
        (status.metric, _newest_quality(status)),
        ("all members", _short_common(status)),
        ("neighbours", _neighbour_names(status, swarm)),
        *last_rounds,
        ("round time", round_time_line(status, _names(swarm))),
        ("in the model", _weights(status, swarm)),
        ("settings", "; ".join(status.turned_off)),
        ("privacy", _privacy(status.privacy)),
        ("rejected", _refusals(status.shared)),
        ("other swarms", _other_swarms(status.faults.get("wrong_swarm", 0))),
    ]
    for problem in problems:
        rows += [("attention", f"{problem.topic}: {problem.says}"), ("", problem.do)]
    return [(label, for_device(value, folder)) for label, value in _applicable(rows, status)]


def _last_rounds(status: Status) -> list[tuple[str, str]]:
    """Return a row for each of the newest rounds, unless these have simply mixed all neighbours."""
    rounds = status.recent_rounds[::-1][:SHORT_ROUNDS]
    if all(one.role == Role.MIXED for row in rounds for one in row.roles):
        return []
    return [("" if place else "last rounds", f"{row.round}: {row.in_words()}") for place, row in enumerate(rounds)]


def _applicable(rows: list[tuple[str, str]], status: Status) -> list[tuple[str, str]]:
    return [(label, value) for label, value in rows if status.jobs is None or label not in OF_TRAINING]


def _metrics(status: Status) -> list[tuple[str, str]]:
    """Return a row for each site that has measured the newest version, if that adds to the version's line."""
    version = None if status.version is None else status.version.provisional or status.version.current
    if version is None or not version.metrics.has_further:
        return []
    lines = version.metrics.in_words(MAX_NAMES)
    return [("" if place else "metrics", escape_unprintable(line)) for place, line in enumerate(lines)]


def _jobs(status: Status) -> str:
    return "" if status.jobs is None else f"{queue_line(status.jobs)}; see `murmuration job list`"


def _members_online(status: Status) -> str:
    if status.num_members > 1:
        return f"{status.num_members} online, including this device"
    return f"no other member is connected: {why_alone(status.reach)}"


def _short_common(status: Status) -> str:
    figure, progress = describe_common_metric(status)
    has_version = status.version is not None and status.version.current is not None
    model = "measured during training, not on the version" if has_version and status.common else ""
    return "; ".join(filter(None, (figure, model, progress)))


def _names(swarm: SwarmView | None) -> dict[str, str]:
    return {} if swarm is None else {row.peer: row.name for row in swarm.members}


def _weights(status: Status, swarm: SwarmView | None) -> str:
    """Return each member's weight in the recent mixes, beginning with those that are left out."""
    if not status.weights:
        return ""
    names = _names(swarm) | {status.peer: "this device"}
    rows = sorted(status.weights, key=lambda row: not row.left_out)
    weights = [f"{names.get(row.peer) or short_id(row.peer)} {weight_text(row.due, row.got)}" for row in rows]
    return f"{listed(weights, MAX_NAMES)}; sites count {status.sites_count}"


def weight_text(due: float, got: float) -> str:
    """Return the weight that a member got. The expected weight follows if it is much larger."""
    return share(got) + (f" (expected {share(due)})" if got < NEARLY_ALL * due else "")


def _neighbour_names(status: Status, swarm: SwarmView | None) -> str:
    if not status.neighbours:
        others = status.num_members - 1
        if others > 0 and status.wait_reason == Wait.NEWS:
            return f"none during the rest; other members online: {others}"
        if others > 0:
            return f"{SAMPLED if status.has_samples else 'none'}; other members online: {others}"
        return escape_unprintable(f"none; no other member is connected: {why_alone(status.reach)}")
    names = _names(swarm)
    neighbours = sorted((names.get(row.peer) or short_id(row.peer)) + _remark(row) for row in status.neighbours)
    return listed(neighbours, MAX_NAMES)


def _remark(row: NeighbourRow) -> str:
    if not row.linked:
        return " (not linked)"
    return " (slow; this round waits for it)" if row.awaited else ""


def _newest_quality(status: Status) -> str:
    value = status.accuracy_local if status.accuracy_mixed is None else status.accuracy_mixed
    data = "the common test set" if status.has_common_test else "this device's held-out data"
    ranked = None if status.has_common_test else status.ranked
    constant = "" if ranked is None else f"; a constant answer has {format_metric(ACCURACY, ranked.constant_accuracy)}"
    return "" if value is None else f"{format_metric(status.metric, value)} on {data}{_as_of(status)}{constant}"


def _as_of(status: Status) -> str:
    measured = status.measured_round
    return "" if measured is None or measured >= status.round else f", as of round {measured:,}"


def _ranked(status: Status) -> str:
    return "" if status.ranked is None else f"{status.ranked.auc} on this device's held-out data; {status.ranked.rest}"


def _gain(status: Status) -> list[Text]:
    """Return the lines that compare the swarm's model with one trained alone, after an empty one."""
    from rich.text import Text

    gain = status.gain
    if gain is None:
        return []
    metric = gain.metric or status.metric
    if metric == ACCURACY:
        line = f"Together {100 * gain.together:.0f} %, alone {100 * gain.alone:.0f} %"
    else:
        line = f"Together {number(gain.together)}, alone {number(gain.alone)} ({escape_unprintable(metric)})"
    if gain.alternative:
        return [Text(), Text.assemble((line, "bold"), f", {gain.basis}", no_wrap=True, overflow="ignore")]
    basis = f", on {gain.rows:,} held-out samples of {gain.members} devices" if gain.rows else ""
    if margin := uncertainty(status.metric, gain.together, gain.rows):
        basis += f"; too few to measure a gain below {margin}"
    return [Text(), Text.assemble((line, "bold"), basis)]


def _round(status: Status) -> str:
    rounds = f"{status.round} of {status.total_rounds}" if status.total_rounds else str(status.round)
    outlook = progress_of(status).outlook
    return rounds + f" ({outlook})" * bool(outlook)


def _data(data: DataStatus | None) -> str:
    if data is None:
        return ""
    samples = f"{data.samples:,} training sample{'s' * (data.samples != 1)}"
    if data.is_noisy:
        samples = f"about {data.samples:,} records or persons, counted with noise" if data.samples else "not counted"
    if data.is_stream:
        samples = f"a stream, {samples} a round"
    held_out = f" and {data.held_out:,} held out" if data.held_out else ""
    since = "" if data.since_s is None else time.strftime(", since %Y-%m-%d %H:%M", time.localtime(data.since_s))
    return samples + held_out + since


def _waiting(status: Status) -> str:
    return f", for {status.waiting_for}" if status.waiting_for else ""


def _not_judged(status: Status) -> str:
    return f"{', '.join(status.not_judged)}: this system cannot check it" if status.not_judged else ""


def view(status: Status, swarm: SwarmView | None = None, folder: Path = Path()) -> RenderableType:
    """Return all facts, a row for each neighbour, and the addresses. Addresses are not cut, so they can be copied."""
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    facts = Table.grid(padding=(0, 2))
    facts.add_column(style="dim", justify="right")
    facts.add_column(overflow="fold")
    for name, value in _rows(status):
        if value:
            facts.add_row(Text(escape_unprintable(name)), Text(escape_unprintable(for_device(value, folder))))
    return Group(facts, *_links(status, swarm), *_gain(status))


def _links(status: Status, swarm: SwarmView | None) -> list[RenderableType]:
    """Return the tables of neighbours and of the last rounds, and this device's addresses, each after an empty line."""
    from rich.text import Text

    parts: list[RenderableType] = []
    if status.neighbours:
        headings = ("neighbour", "link", "round", "lag", "age", "expected", "weight", "mixed last")
        names = _names(swarm)
        weights = {row.peer: row for row in status.weights}
        dropped = status.recent_rounds[-1].peers(Role.DROPPED) if status.recent_rounds else ()
        rows = (_neighbour(row, names.get(row.peer, ""), weights.get(row.peer), dropped) for row in status.neighbours)
        parts += [Text(), plain_table(headings, rows, right=headings[2:-1])]
    if (rounds := round_table(status.recent_rounds, UNKNOWN)).rows:
        parts += [Text(), plain_table(rounds.headings, rounds.rows, right=rounds.headings[:1])]
    if status.addresses:
        parts += [
            Text(),
            *(Text(escape_unprintable(address), no_wrap=True, overflow="ignore") for address in status.addresses),
        ]
    return parts


def _with_value(feature: Feature) -> str:
    return feature.title if feature.asked is True else f"{feature.title} {feature.asked:g}"


def _feature_rows(features: Sequence[Feature]) -> list[tuple[str, str]]:
    """A finished script is shown with the features that it has trained with."""
    unused = [feature for feature in features if not feature and feature.why_off != SCRIPT_HAS_ENDED]
    return [
        ("in effect", ", ".join(_with_value(feature) for feature in features if feature not in unused)),
        *(("not in effect", f"{feature.title}, because {feature.why_off}") for feature in unused),
    ]


def _disagreement(value: float | None) -> str:
    unit = " from the neighbours' models, relative to this model's norm"
    return number(value) + (unit if value is not None else "")


def _mixed_age(status: Status) -> str:
    mean, most = seconds(status.mixed_age_mean_s), seconds(status.mixed_age_max_s)
    return "" if mean == UNKNOWN else f"the neighbours' models were {mean} old in the last mix, and {most} at most"


def _rows(status: Status) -> list[tuple[str, str]]:
    linked = f"{status.num_neighbours_linked} of {status.num_neighbours} linked"
    rows = [
        ("device", status.name),
        ("peer", status.peer),
        ("swarm", f"{status.swarm} ({status.swarm_id[:16]})"),
        ("state", status.state + _waiting(status)),
        ("jobs", _jobs(status)),
        ("not checked", _not_judged(status)),
        ("round", _round(status)),
        ("version", version_line(status)),
        *_metrics(status),
        ("data", _data(status.data)),
        (AUC, _ranked(status)),
        (status.metric, _quality(status)),
        ("measured on", _measured_on(status)),
        ("all members", _common(status)),
        ("loss", number(status.loss)),
        ("learning rate", "" if status.learning_rate is None else number(status.learning_rate)),
        ("model distance", _disagreement(status.disagreement)),
        ("model age", _mixed_age(status)),
        ("neighbours", SAMPLED if status.has_samples else linked),
        ("round time", round_time_line(status, {})),
        ("sites count", "" if status.state == "relay" else status.sites_count),
        *_feature_rows(status.features),
        ("settings", "; ".join(status.turned_off)),
        ("swarm size", f"{status.num_members} members, {status.num_links} links"),
        ("shared state", _shared(status.shared)),
        ("rejected", _refusals(status.shared)),
        ("found by", _found_by(status)),
        *_reach_rows(status.reach),
        ("DHT", f"{status.dht_mode}, {status.dht_peers} peers known" if status.dht_mode else ""),
        ("bytes", f"{bytes_(status.bytes_in)} in, {bytes_(status.bytes_out)} out"),
        ("trainer", _trainer(status)),
        ("saved", _saved(status)),
        ("privacy", _privacy(status.privacy)),
        ("labels", f"not checked: {status.labels_unchecked}" if status.labels_unchecked else ""),
        *(("attention", f"{notice.topic}: {notice.says} {notice.do}".strip()) for notice in status.notices),
        ("other swarms", _other_swarms(status.faults.get("wrong_swarm", 0))),
        ("faults", _faults(status)),
        ("http", f"http://{status.http}/metrics" if status.http else ""),
        ("daemon", f"pid {status.pid}, up {seconds(status.uptime_s)}, {status.agent}"),
    ]
    return _applicable(rows, status)


def _quality(status: Status) -> str:
    value = partial(format_metric, status.metric)
    if status.accuracy_mixed is None:
        return "" if status.accuracy_local is None else f"{value(status.accuracy_local)} after local steps"
    if not status.is_mixed:
        return value(status.accuracy_mixed) + _as_of(status)
    return f"{value(status.accuracy_mixed)} mixed, {value(status.accuracy_local)} after local steps"


def _measured_on(status: Status) -> str:
    is_measured = status.has_common_test or status.accuracy_own is not None  # by a private script, for its own site
    if not is_measured and status.data is not None and status.data.is_noisy:
        return "nothing, because ε covers no results on local data; `murmuration evaluate` takes a file"
    if not status.has_common_test:
        return "data held out on this device"
    if status.accuracy_own is None:
        return ""
    return f"the common test set; on local data {format_metric(status.metric, status.accuracy_own)}"


def _common(status: Status) -> str:
    if status.why_not_common:
        return f"held-out results stay on each device, because {status.why_not_common}"
    return "; ".join(filter(None, describe_common_metric(status)))


def _shared(shared: SharedStatus) -> str:
    if shared.is_banned:
        return "banned: its key was used by two devices, or an old backup was restored"
    return f"{shared.documents} documents, {shared.keys} keys" if shared.documents else ""


def _refusals(shared: SharedStatus) -> str:
    """Return the reasons why members reject this device."""
    if not shared.refused_by:
        return ""
    from peer.core.admission.rejections import REJECTION_REASONS

    return "; ".join(
        f"{REJECTION_REASONS[fault]} (by {count})"
        for fault, count in shared.refused_by.items()
        if fault in REJECTION_REASONS
    )


def _other_swarms(count: int) -> str:
    if not count:
        return ""
    return (
        f"met {count} times: their swarm.toml differs from this device's. If that is unexpected, compare the files. "
        "Another version may read the recipe in it differently"
    )


def _faults(status: Status) -> str:
    return ", ".join(f"{kind} {count}" for kind, count in sorted(status.faults.items()) if kind not in HARMLESS_FAULTS)


def _found_by(status: Status) -> str:
    """Return how many peers each source of discovery lists, and how many of those were linked."""
    return ", ".join(
        f"{source.replace('_', ' ')} {entry.num_named} named, {entry.num_linked} linked"
        for source, entry in status.discovery.items()
        if (entry.num_named or entry.num_linked) and source != "swarm"
    )


def _reach_rows(reach: ReachStatus | None) -> list[tuple[str, str]]:
    if reach is None:
        return []
    likely = ", likely" if reach.is_likely else ""
    nat = "" if reach.nat == "unknown" else f"; NAT: {reach.nat.replace('_', '-')}"
    relaying = f"{reach.num_reserved_here} peers, {reach.num_circuits_here} circuits, {bytes_(reach.relayed_bytes)}"
    return [
        ("reachability", f"{reach.verdict}{likely} ({reach.reason}){nat}"),
        ("seen at", ", ".join(reach.observed)),
        ("router", f"{reach.mapped_by} forwards {', '.join(reach.mapped)}" if reach.mapped else ""),
        ("relays", ", ".join(short_id(relay) for relay in reach.relays)),
        ("relaying", relaying if reach.is_relay else ""),
        ("paths", f"{reach.num_direct} direct, {reach.num_relayed} relayed" if reach.num_relayed else ""),
    ]


def _trainer(status: Status) -> str:
    trainer = status.trainer
    parts = [
        trainer.state,
        f"pid {trainer.pid}" if trainer.pid else "",
        f"on {trainer.device}" if trainer.device else "",
        bytes_(trainer.resident_bytes) if trainer.resident_bytes else "",
        f"{trainer.restarts} restarts" if trainer.restarts else "",
        f"last error: {trainer.last_error}" if trainer.last_error else "",
    ]
    return ", ".join(part for part in parts if part)


def _saved(status: Status) -> str:
    saved = status.saved
    if saved.error:
        return f"FAILED: {saved.error}"
    return "nothing yet" if saved.round is None else f"round {saved.round}, {seconds(saved.age_s)} ago"


def _privacy(privacy: PrivacyStatus | None) -> str:
    if privacy is None:
        return ""
    if privacy.budget is not None:
        spent = f"eps {privacy.epsilon:.3g} of {privacy.budget:g} for each {privacy.unit}, at delta {privacy.delta:g}"
        return spent + ("; the budget is spent, so this device only mixes" if privacy.is_spent else "")
    return f"eps {privacy.epsilon:.3g} at delta {privacy.delta:g} after {privacy.rounds} rounds"


def _neighbour(row: NeighbourRow, name: str, weight: WeightRow | None, dropped: Sequence[str]) -> tuple[str, ...]:
    mixed = "dropped" if row.peer in dropped else "yes"
    return (
        name or short_id(row.peer),
        f"up, {row.path}" if row.linked and row.path else "up" if row.linked else "down",
        UNKNOWN if row.round is None else str(row.round),
        UNKNOWN if row.lag_rounds is None else str(row.lag_rounds),
        seconds(row.age_s),
        share(None if weight is None else weight.due),
        share(None if weight is None else weight.got),
        mixed if row.mixed_last else "no",
    )
