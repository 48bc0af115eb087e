"""The rules behind `murmuration doctor`: they describe a device's situation and recommend what to do.

Each rule looks at the same evidence and returns one `Finding` or None. Its level is `fine` if something works, `note`
if it works but could be better, and `problem` if the device cannot connect or train.
`tests/cli/test_advice.py` has examples for every rule.
"""

import re
import shlex
import signal
from collections.abc import Callable
from pathlib import Path

import msgspec

from peer.config.column_map import key
from peer.config.peer_file import DataSettings, PeerFile
from peer.config.spelling import doubtful_matches
from peer.config.toml_text import toml_value
from peer.core.admission.rejections import EQUIVOCATED, explain_rejection
from peer.core.messages import PeerId
from peer.core.routing.addresses import endpoint_of, is_websocket, scope_of
from peer.core.routing.kademlia import ip_of
from peer.core.routing.proxy import DialObstacle
from peer.core.routing.reachability import ReachStatus
from peer.errors import PACKAGES
from peer.installation import OLDEST_PYTHON, how_to_install_ours, is_ours, pip_install
from peer.quoting import capitalised
from peer.release import VERSION, numbers, version_in
from peer.status.device import Finding, Level, Status, TrainerStatus
from peer.status.failures import COMMON_START, GAIN, OLDER_VERSIONS, OTHERS_GAIN
from peer.status.jobs import queue_line
from peer.status.waiting import Wait
from peer.train.out_of_memory import OUT_OF_MEMORY, SMALLER

SOURCE_NAMES = {
    "bootstrap": "bootstrap list",
    "mdns": "LAN (mDNS)",
    "rendezvous": "meeting points",
    "dht": "DHT",
    "address_book": "address book",
}
PUBLIC = "public network"
FAILS_AGAIN = 2
NEED_RESTART = ("no_proxy", "excluded", "bad_proxy", "password_needed", "password_rejected")
MIN_FREE_BYTES = 100_000_000
MIN_FREE_FILES = 1000
OLD_BACKUP_S = 180 * 86_400  # after half a year, few of the addresses in a backup may still work
ADVICE = (
    "script settings",
    "batches",
    "score",
    "outputs",
    "half precision",
    "method",
    "personal layers",
    "histograms",
    "failed scripts",
    "until done",
    "approval",
    "same name",
    "continued run",
    *(activity.topic for activity in (OLDER_VERSIONS, COMMON_START, GAIN, OTHERS_GAIN)),
)  # topics of notices that leave a device working
ANYWHERE = 'net.listen = ["/ip4/0.0.0.0/tcp/4001", "/ip4/0.0.0.0/udp/4001/quic-v1"]'


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """The evidence for the rules. `status` is None if no daemon answers. The rest is collected outside the daemon."""

    peer: PeerFile
    status: Status | None
    interfaces: tuple[str, ...] = ()  # IPs of this device
    busy: tuple[str, ...] = ()  # addresses in `net.listen` that other programs use; only if no daemon runs
    answering: tuple[str, ...] = ()  # addresses in `swarm.bootstrap` that accept a TCP connection
    silent: tuple[str, ...] = ()
    obstacle: DialObstacle | None = None  # why the addresses in `swarm.bootstrap` do not answer by WebSocket
    are_settings_public: bool = False  # other users can read `peer.toml`
    free_bytes: int | None = None  # on the disk that holds the state
    free_files: int | None = None  # how many more files fit there
    swarm_id: str = ""  # in hex, from the current swarm file; "": not checked
    does_not_start: str = ""  # why, when no daemon runs
    does_not_answer: str = ""  # why, when a daemon runs and does not answer
    backup_age_s: float | None = None  # None: there is no backup
    is_wsl: bool = False

    @property
    def reach(self) -> ReachStatus:
        return (self.status.reach if self.status is not None else None) or ReachStatus()

    @property
    def is_running(self) -> bool:
        """The daemon answers and reports its reachability."""
        return self.status is not None and self.status.reach is not None

    @property
    def is_refused(self) -> bool:
        """Members answer, but reject this device."""
        return self.status is not None and any(notice.topic == "membership" for notice in self.status.notices)

    @property
    def is_local(self) -> bool:
        """The daemon listens on loopback only."""
        scopes = {scope_of(ip) for ip in map(ip_of, self.peer.net.listen) if ip is not None}
        is_behind_web_server = any(map(is_websocket, self.peer.announced))
        return scopes == {"loopback"} and not is_behind_web_server and not self.reach.num_proxied

    @property
    def dial_obstacle(self) -> DialObstacle | None:
        """Why WebSocket dials fail, if that keeps this device from members."""
        obstacle = self.reach.obstacle or self.obstacle
        if obstacle is None or self.is_refused or self.answering or self.reach.num_proxied:
            return None
        if self.status is not None and self.status.num_links and not obstacle.is_refusal:
            return None
        if obstacle.cause == "no_address" and not self.peer.swarm.bootstrap:
            return None
        return obstacle

    @property
    def ports(self) -> str:
        """The ports to forward, as text."""
        found: dict[str, set[str]] = {}
        for address in self.reach.listening or self.peer.net.listen:
            if (endpoint := endpoint_of(address)) is not None and endpoint.port:
                found.setdefault(str(endpoint.port), set()).add(endpoint.net.upper())
        return " and ".join(f"{' and '.join(sorted(nets))} port {port}" for port, nets in sorted(found.items()))


Rule = Callable[[Evidence], Finding | None]


def findings(case: Evidence) -> list[Finding]:
    """Return the findings of all rules in their order, then the daemon's notices."""
    rules = RULES if case.peer.jobs.site is None else RULES_OF_JOBS
    found = [finding for rule in rules if (finding := rule(case)) is not None]
    notices = case.status.notices if case.status is not None else ()
    doubts = doubts_about(case.peer.data)
    if doubts is not None and all(notice.topic != doubts.topic for notice in notices):
        found.append(doubts)
    said = {finding.do for finding in found if finding.topic == "trainer"}
    new = [one for one in notices if one.do not in said]
    return found + [Finding(one.topic, "note" if one.topic in ADVICE else "problem", one.says, one.do) for one in new]


def daemon(case: Evidence) -> Finding | None:
    """Check that the daemon runs."""
    if case.does_not_answer:
        return Finding(
            "daemon",
            "problem",
            f"The daemon runs, but gives no status: {case.does_not_answer}.",
            "Check again in a minute. If it still does not answer, stop the daemon and start it again.",
        )
    if case.status is None and case.does_not_start:
        says = f"The daemon of this device cannot start: {case.does_not_start}"
        return Finding("daemon", "problem", says, "Correct that, then start it with `murmuration run`.")
    if case.status is None:
        return Finding("daemon", "problem", "No daemon runs for this device.", "Start it with `murmuration run`.")
    return Finding("daemon", "fine", f"The daemon runs (pid {case.status.pid}, {case.status.state}).")


def ports_free(case: Evidence) -> Finding | None:
    """Check that the listening ports are free."""
    if case.busy:
        says = f"Another program listens on {', '.join(case.busy)}."
        return Finding("ports", "problem", says, "Stop that program, or choose other ports in net.listen.")
    return None


def network(case: Evidence) -> Finding | None:
    """Check that the device is connected to a network."""
    usable = [ip for ip in case.interfaces if scope_of(ip) in ("private", "public")]
    if not usable and not case.is_local:
        says = "This device has no network address except loopback."
        return Finding("network", "problem", says, "Connect it to a network (cable, WLAN, mobile).")
    return None


def wsl(case: Evidence) -> Finding | None:
    """Name the traps of Linux inside Windows."""
    if not case.is_wsl:
        return None
    return Finding(
        "WSL",
        "note",
        "This device runs in WSL. By default, other machines of the LAN cannot connect to it. Windows stops WSL when "
        "its last terminal closes, even if a service runs. Keys under /mnt/c cannot be kept private.",
        "Set networkingMode=mirrored in .wslconfig if members must connect to this device. Keep a WSL terminal open, "
        "and keep the device's folder in your Linux home.",
    )


def listening(case: Evidence) -> Finding | None:
    """Check the listening addresses."""
    if not case.peer.net.listen:
        says = "This device does not listen on any address: others reach it through relays only."
        return Finding("listening", "note", says, f"To be reached directly, set `{ANYWHERE}` in peer.toml.")
    if case.is_local:
        return Finding(
            "listening",
            "note" if case.status is not None and (case.status.num_links or case.is_refused) else "problem",
            "Other machines cannot reach this device, because it listens on loopback only.",
            f"If members run on other machines, set `{ANYWHERE}` in peer.toml.",
        )
    nets = {endpoint.net for address in case.peer.net.listen if (endpoint := endpoint_of(address)) is not None}
    if nets == {"tcp"}:
        says = "This device listens on TCP only. Some routers allow direct connections only over UDP (QUIC)."
        return Finding("listening", "note", says, f"Set `{ANYWHERE}` in peer.toml.")
    return Finding("listening", "fine", f"It listens on {', '.join(case.peer.net.listen)}.")


def reachable(case: Evidence) -> Finding | None:
    """Report the result of the AutoNAT dial-backs."""
    reach = case.reach
    if not case.is_running or case.is_local:
        return None
    if reach.verdict == "public":
        surely = "Few peers have tried so far, but it seems that others" if reach.is_likely else "Others"
        return Finding("reachability", "fine", f"{surely} can reach this device directly ({reach.reason}).")
    if websockets := [address for address in (*case.peer.announced, *reach.listening) if is_websocket(address)]:
        return Finding("reachability", "fine", f"Members behind a proxy dial this device at {websockets[0]}.")
    if reach.num_proxied:
        return None  # see `proxy`
    if reach.verdict == "private":
        return _private(case)
    if not case.peer.reach.autonat:
        says = "It is not known whether others can reach this device: reach.autonat is off."
        return Finding("reachability", "note", says, "Set reach.autonat = true.")
    return Finding(
        "reachability",
        "note",
        f"It is not known yet whether others can reach this device ({reach.reason}).",
        "Wait until it is connected to peers outside of your network, or check again in a minute.",
    )


def _private(case: Evidence) -> Finding:
    reach = case.reach
    forward = f"forward {case.ports} to this device, or switch on UPnP or NAT-PMP there" if case.ports else ""
    if reach.nat == "symmetric":
        return Finding(
            "reachability",
            "note",
            "Your router gives a new port to every destination (symmetric NAT): connections to peers behind strict "
            "routers will go through a relay.",
            f"In the router, {forward}." if forward else "",
        )
    if reach.nat == "none":
        return Finding(
            "reachability",
            "note",
            "This device has a public address, but a firewall drops connections that others open. Peers connect "
            "through a relay first and then directly (hole punching).",
            f"Open {case.ports} in the firewall of this device or of your router." if case.ports else "",
        )
    return Finding(
        "reachability",
        "note",
        f"Others cannot open a connection to this device ({reach.reason}). Peers connect through a relay first and "
        "then directly (hole punching), unless both routers are strict.",
        f"To skip the relay: in the router, {forward}." if forward else "",
    )


def announced(case: Evidence) -> Finding | None:
    """Check that the addresses in `reach.announce` work."""
    wrong = [address for address in case.peer.announced if address.partition("/p2p/")[0] in case.reach.unreachable]
    if wrong:
        says = f"reach.announce names {', '.join(wrong)}, but others cannot connect there."
        return Finding("announce", "problem", says, "Check the port forwarding in the router, or remove the address.")
    return None


def port_mapping(case: Evidence) -> Finding | None:
    """Report whether the router forwards a port (UPnP or NAT-PMP)."""
    reach = case.reach
    if not case.is_running or not reach.is_mapping or reach.num_proxied:
        return None
    if reach.mapped:
        inner = [a for a in reach.mapped if (endpoint := endpoint_of(a)) and scope_of(endpoint.ip) != "public"]
        if inner:
            return Finding(
                "port mapping",
                "note",
                f"Your router forwards a port ({reach.mapped_by}), but it is itself behind another one: its outer "
                f"address {', '.join(inner)} is not public.",
                "Ask your Internet provider for a public IPv4 address, or put the outer router into bridge mode.",
            )
        return Finding("port mapping", "fine", f"Your router forwards {', '.join(reach.mapped)} ({reach.mapped_by}).")
    if reach.verdict == "public":
        return None
    return Finding(
        "port mapping",
        "note",
        f"Your router does not forward a port by itself ({reach.map_error or 'no answer yet'}).",
        f"Switch on UPnP or NAT-PMP in the router, or forward {case.ports} by hand." if case.ports else "",
    )


def relays(case: Evidence) -> Finding | None:
    """Check that other devices can reach this one through a relay."""
    reach = case.reach
    if not case.is_running or not reach.wants_relays:
        return None
    if reach.relays:
        return Finding("relays", "fine", f"Others reach this device through {_count(len(reach.relays), 'relay')}.")
    if reach.verdict == "public":
        says = "This device has passed the dial-backs, but it is behind a router and has no relay."
        do = f"If new members cannot connect, forward {case.ports or 'its port'} to this device in the router."
        return None if reach.mapped or reach.public_network != "off" else Finding("relays", "note", says, do)
    if reach.public_network != "off" or case.dial_obstacle is not None:
        return None  # see `public_network` and `proxy`
    if reach.is_relay and any(map(is_websocket, (*case.peer.announced, *reach.listening))):
        return None  # members dial its WebSocket
    if reach.num_relays_known:
        says = "No known relay has accepted this device, so devices behind a router cannot reach it."
        do = "Check again in a minute. If the problem remains, name other relays in reach.relays."
        return Finding("relays", "problem", says, do)
    if reach.verdict == "unknown" and any(
        scope_of(at.ip) == "public" for a in reach.listening if (at := endpoint_of(a))
    ):
        return None  # it may well be reached directly
    level: Level = "problem" if reach.verdict == "private" else "note"
    return Finding(
        "relays",
        level,
        "No relay is known, so devices outside this network cannot open a connection to this one.",
        "Let a member with a public address join the swarm (any daemon relays when it can be reached), or name one in "
        "reach.relays. Without such a member, set discovery.public_network = true on all devices.",
    )


def proxy(case: Evidence) -> Finding | None:
    """Report the use of a proxy, or why members cannot be reached by WebSocket."""
    if (obstacle := case.dial_obstacle) is not None:
        is_linked = case.status is not None and case.status.num_links > 0
        do = obstacle.advice
        if case.status is not None and obstacle.cause in NEED_RESTART:
            do += " The daemon reads its proxy when it starts."
        return Finding("proxy", "note" if is_linked else "problem", obstacle.says, do)
    if case.reach.num_proxied:
        says = f"This device reaches {_count(case.reach.num_proxied, 'peer')} through the proxy {case.reach.proxy}."
        return Finding("proxy", "fine", says)
    return None


def proxy_password(case: Evidence) -> Finding | None:
    """Check that other users cannot read the proxy's password."""
    if case.are_settings_public and case.peer.net.has_proxy_password:
        says = "Other users of this machine can read the secret in net.proxy."
        return Finding("settings", "note", says, "Run `chmod 600` on peer.toml.")
    return None


def public_network(case: Evidence) -> Finding | None:
    """Report whether members can reach this device through the public network."""
    is_alone = case.status is not None and not case.status.num_links
    level: Level = "problem" if is_alone and case.reach.verdict != "public" else "note"
    match case.reach.public_network:
        case "idle":
            return Finding(PUBLIC, "fine", "This device is reachable without a public relay.")
        case "ready":
            return Finding(PUBLIC, "fine", "Members can find this device through the public network.")
        case "joining":
            return Finding(PUBLIC, "note", "This device is looking for a public relay.", "Check again in a minute.")
        case "full":
            says = "The public network is reachable, but none of its relays has a free place."
            return Finding(PUBLIC, level, says, "The next attempt is within 5 minutes.")
        case "silent":
            says = "The public network does not answer. This network may block it."
            return Finding(PUBLIC, level, says, "Let a machine with a public address join the swarm.")
    return None


def direct_path(case: Evidence) -> Finding | None:
    """Report members that only a limited relay leads to."""
    if not case.reach.no_direct_path:
        return None
    return Finding(
        "connection",
        "problem",
        f"No direct connection to {', '.join(case.reach.no_direct_path)}, because both routers are strict. "
        "No models are sent.",
        f"Forward {case.ports or 'a port'} in this router, or let a machine with a public address join: "
        "`murmuration join TICKET --no-train --public-network`",
    )


def why_alone(reach: ReachStatus | None) -> str:
    """Return the cause and the remedy for a device without any link, for `murmuration status`."""
    reach = reach or ReachStatus()
    if reach.connecting:
        return f"connecting to {', '.join(reach.connecting)} through the public network"
    if reach.obstacle is not None and reach.obstacle.proxy:
        return f"{reach.obstacle.says} `murmuration doctor` shows the remedy"
    if reach.no_direct_path or reach.public_network in ("silent", "full"):
        return "the cause is below"
    if reach.public_network == "joining":
        return "joining the public network"
    if reach.public_network == "off" and reach.wants_relays and not reach.relays and reach.verdict == "private":
        return "devices outside this network cannot reach this one; `murmuration doctor` shows the remedies"
    return "start or invite one. If one has run for a minute, `murmuration doctor` shows the cause"


def relaying(case: Evidence) -> Finding | None:
    """Report whether this device is a relay."""
    reach = case.reach
    if reach.is_relay:
        used = f"{_count(reach.num_reserved_here, 'peer')} reached through it now"
        return Finding("relaying", "fine", f"This device relays for members that cannot be reached: {used}.")
    return None


def bootstrap(case: Evidence) -> Finding | None:
    """Check that the swarm can be found."""
    status, configured = case.status, case.peer.swarm.bootstrap
    if status is not None and status.num_links:
        says = f"Linked to {_count(status.num_links, 'member')} of {status.num_members} (itself included)."
        return Finding("swarm", "fine", says)
    if case.is_refused or case.reach.no_direct_path:
        return None
    if case.dial_obstacle is not None and case.dial_obstacle.target:
        return None  # see `proxy`
    if case.reach.public_network != "off":
        says = "No other member was found, neither at its last address nor in the public network."
        do = "Start another member. It needs discovery.public_network = true, unless it has a public address."
        return Finding("swarm", "note", says, do)
    if case.silent and not case.answering:
        return Finding(
            "swarm",
            "problem",
            f"No member answers at the addresses in swarm.bootstrap ({', '.join(case.silent)}).",
            "Check that a member is running, and that no firewall blocks its port. If it has moved, put its current "
            "addresses (`murmuration status --all` there) into swarm.bootstrap in peer.toml.",
        )
    if case.answering and status is not None:
        return Finding(
            "swarm",
            "problem",
            f"A program answers at {', '.join(case.answering)}, but no member is connected.",
            "Compare the swarm files: `murmuration status --all` must show the same swarm id on both devices. "
            "Otherwise, their logs have the cause.",
        )
    if not configured and status is not None:
        says = "This device has no address of another member, so it waits for one to connect."
        return Finding("swarm", "note", says, "Invite a device, or put an address of a member into swarm.bootstrap.")
    return None


def discovery(case: Evidence) -> Finding | None:
    """Report how many members each discovery source has found."""
    if case.status is None:
        return None
    found = [
        f"{SOURCE_NAMES[source]} {entry.num_linked} of {max(entry.num_named, entry.num_linked)}"
        for source, entry in case.status.discovery.items()
        if source in SOURCE_NAMES and (entry.num_named or entry.num_linked)
    ]
    if not found:
        return None
    return Finding("discovery", "fine", f"Connected members by source (connected of known): {', '.join(found)}.")


def paths(case: Evidence) -> Finding | None:
    """Report how many connections use a relay."""
    reach = case.reach
    total = reach.num_direct + reach.num_relayed
    if not reach.num_relayed:
        return None
    says = f"{reach.num_relayed} of {_count(total, 'connected peer')} are reached through a relay, which is slower."
    if reach.num_proxied:
        return Finding("paths", "fine", says)
    if not case.peer.reach.punch:
        return Finding("paths", "note", says, "Set reach.punch = true.")
    return Finding("paths", "note", says, "See reachability above: one open port on either side makes them direct.")


def trainer(case: Evidence) -> Finding | None:
    """Check that the trainer works."""
    status = case.status
    if status is None:
        return None
    if status.wait_reason == Wait.CONSENT:
        return Finding("trainer", "problem", "This device does not train.", f"It needs your {status.wait_detail}")
    if status.wait_reason == Wait.CORRECTION:
        says = f"The trainer cannot use this device's data: {status.wait_detail}."
        return Finding("trainer", "problem", says, "Training begins when the file is corrected.")
    if status.trainer.state == "backoff" or status.trainer.failures >= FAILS_AGAIN:
        times = _count(max(1, status.trainer.failures), "time")
        says = f"The trainer has failed {times} in a row: {status.trainer.last_error}."
        return Finding("trainer", "problem", says, _help_for_trainer(status.trainer))
    return None


def _help_for_trainer(status: TrainerStatus) -> str:
    if status.last_cause.signal == signal.SIGKILL:  # the system may have killed it
        return f"If the machine lacks memory, end other programs, or {SMALLER}."
    if status.last_cause.kind == OUT_OF_MEMORY:
        return "Then start the device again."
    missing = re.search(r"No module named '(\w+)", status.last_error)
    if missing is None:
        return "The daemon's log has the lines that the trainer printed."
    if is_ours(missing[1]):
        advice = how_to_install_ours(Path("PYTHON"))
        return f"PYTHON is the Python of the script, and must be {OLDEST_PYTHON} or newer. {advice}"
    if missing[1] in PACKAGES:
        return f"`{pip_install([PACKAGES[missing[1]]])}`"
    return f"Install the package that provides the module {missing[1]}, in the Python environment of Murmuration."


def jobs(case: Evidence) -> Finding | None:
    """Report what a site of jobs runs."""
    if case.status is None or case.status.jobs is None:
        return None
    says = f"{capitalised(queue_line(case.status.jobs))}."
    return Finding("jobs", "fine", says, "`murmuration job list` shows each job.")


def held_back(case: Evidence) -> Finding | None:
    """Report whether the user or a condition in `[when]` has paused training."""
    status = case.status
    if status is None:
        return None
    if status.held_back:
        return Finding("training", "fine", f"Training waits for {status.waiting_for}. The other devices continue.")
    if status.not_judged:
        names = ", ".join(status.not_judged)
        return Finding("training", "note", f"This system cannot check {names}, so training ignores it.")
    return None


def ban(case: Evidence) -> Finding | None:
    """Report a permanent ban. Other rejections appear among the daemon's notices."""
    status = case.status
    if status is None or not status.shared.is_banned or case.is_refused:
        return None
    folder = case.peer.control.socket.parent
    return Finding("membership", "problem", *explain_rejection(EQUIVOCATED, PeerId(status.peer), str(folder)))


def founder(case: Evidence) -> Finding | None:
    """Report that no founder is online."""
    if case.status is None or case.status.shared.is_founder_online or not case.status.num_links:
        return None
    return Finding(
        "founder",
        "note",
        "No founder is online. Only founders can change settings, order versions, and ban without a vote.",
        "If all founders are lost, `murmuration restore` brings one back from its backup. Otherwise more than half of "
        "the members elect one with `murmuration swarm promote NAME`.",
    )


def backup(case: Evidence) -> Finding | None:
    """Check that a founder's device has a recent backup."""
    if case.status is None or not case.status.shared.is_founder:
        return None
    folder = shlex.quote(str(case.peer.control.socket.parent))
    do = f"`murmuration backup {folder} FILE`, and keep the file on another device."
    if case.backup_age_s is None:
        says = "This device is a founder, and has no backup. Only founders can ban members and change settings."
        return Finding("backup", "note", says, do)
    if case.backup_age_s > OLD_BACKUP_S:
        says = f"The newest backup of this founder's device is {case.backup_age_s / 86_400:.0f} days old."
        return Finding("backup", "note", says, do)
    return None


def swarm_file(case: Evidence) -> Finding | None:
    """Check that the swarm file still describes the daemon's swarm."""
    if case.status is None or case.swarm_id in ("", case.status.swarm_id):
        return None
    says = f"{case.peer.swarm.file} was changed since the daemon started, and describes another swarm now."
    return Finding("swarm file", "problem", says, "Undo the change, or the daemon will not start again.")


def version(case: Evidence) -> Finding | None:
    """Check whether the running daemon or the installed program is outdated."""
    status = case.status
    if status is None:
        return None
    runs = version_in(status.agent)
    if runs != VERSION:
        says = f"The daemon runs version {runs or status.agent}, and {VERSION} is installed here."
        return Finding("version", "note", says, "Start the daemon again.")
    later = {one: count for one, count in status.versions.items() if numbers(one) > numbers(runs)}
    if 2 * sum(later.values()) > sum(status.versions.values()):  # a single member could lie
        says = f"Most members run a later version than this device: {max(later, key=numbers)}, not {runs}."
        return Finding("version", "note", says, "Install it as you installed this one, and start the daemon again.")
    return None


def saving(case: Evidence) -> Finding | None:
    """Check that the newest model was saved."""
    if case.status is None or not case.status.saved.error:
        return None
    says = f"The newest model was not saved: {case.status.saved.error}."
    return Finding("disk", "problem", says, "Correct that before you stop the device, or its latest rounds are lost.")


def room(case: Evidence) -> Finding | None:
    """Check that the disk has room."""
    if case.free_files is not None and case.free_files < MIN_FREE_FILES:
        says = f"The disk can store only {_count(case.free_files, 'more file')}, even if it has free space (`df -i`)."
        do = "Delete files that you do not need. Training waits when a model cannot be saved."
        return Finding("disk", "problem", says, do)
    if case.free_bytes is None or case.free_bytes >= MIN_FREE_BYTES:
        return None
    says = f"The disk is almost full: {case.free_bytes / 1e6:.0f} MB are free where this device keeps its state."
    return Finding("disk", "problem", says, "Make room. Training waits when a model cannot be saved.")


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" + ("" if number == 1 else "s")


RULES_OF_JOBS: tuple[Rule, ...] = (trainer, held_back, saving, room)
"""For the folder of a job, which has its network and its members from its site."""

RULES: tuple[Rule, ...] = (
    daemon,
    ports_free,
    network,
    wsl,
    listening,
    reachable,
    announced,
    port_mapping,
    proxy,
    proxy_password,
    relays,
    public_network,
    direct_path,
    relaying,
    bootstrap,
    discovery,
    paths,
    trainer,
    jobs,
    held_back,
    saving,
    room,
    ban,
    founder,
    backup,
    swarm_file,
    version,
)


def doubts_about(data: DataSettings) -> Finding | None:
    """Return the saved matches of columns and values that may be wrong guesses, unless the user has confirmed them."""
    confirmed = data.confirmed or ()
    found = doubtful_matches(data.column_map)
    guessed = [name for name in found if key(name) not in map(key, confirmed)]
    assumed = [name for name in data.assumed or () if key(name) not in map(key, confirmed)]
    names = list(dict.fromkeys([*guessed, *assumed]))
    if not names:
        return None
    sentences = []
    if guessed:
        matches = "; ".join(f"{', '.join(found[name])} in {name!r}" for name in guessed)
        sentences.append(
            f"This device reads {matches}. Versions up to 0.4.0 guessed such matches, so they may be wrong."
        )
    if assumed:
        sentences.append(
            f"This device reads yes as 1 and no as 0 in {', '.join(map(repr, assumed))}. The swarm does not show its"
            " numbers, so ask the founder whether that is right."
        )
    says = " ".join(sentences)
    do = (
        "Correct `columns` and `values` under [data] in peer.toml, and restart the device. If they are right, add"
        f" confirmed = {toml_value([*confirmed, *names])} there."
    )
    return Finding("matches", "problem", says, do)
