"""Warns the operator when the model learns from less data than it seems to, with the cause and a remedy.

    left out     a member gets less than half of its expected weight (`peer.core.rounds.influence`)
    no mix       nothing was mixed for ten rounds
    protection   too few neighbours are online for a robust rule to withstand an attacker

The texts contain no changing figures, because each new text is logged.
"""

import shlex
from collections.abc import Callable, Iterator, Mapping

from peer.advice import change_setting
from peer.config.features import features_of
from peer.config.protocols import traits_of
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import toml_value
from peer.config.traits import traits_in
from peer.core.messages import PeerId
from peer.core.rounds.influence import MIN_ROUNDS, RecentWeights, WeightLossCause
from peer.planning.checks import min_members
from peer.quoting import listed
from peer.status.notices import Notices
from topology.traits import Trait

MIN_WAIT_S = 600.0  # the `rounds.max_wait_s` that is advised

TOPICS = {
    WeightLossCause.LATE: "left out",
    WeightLossCause.UNLINKED: "not linked",
    WeightLossCause.STARTING: "starting members",
    WeightLossCause.TOO_FEW: "too few models",
    WeightLossCause.REJECTED: "rejected",
    WeightLossCause.INVALID: "invalid models",
    WeightLossCause.BEHIND: "too slow",
    WeightLossCause.ENDED: "script ended",
}
NO_MIX, PROTECTION = "no mix", "protection"


def note_weights(
    notices: Notices,
    swarm: SwarmFile,
    recent: Mapping[PeerId, RecentWeights],
    rounds_without_mix: int,
    name: Callable[[PeerId], str],
) -> None:
    """Show a notice for each cause that leaves members out. `recent` has the members that are online."""
    has_left_out = False
    for cause, topic in TOPICS.items():
        names = sorted(name(peer) for peer, one in recent.items() if one.is_left_out and one.cause is cause)
        if names:
            notices.say(topic, _problem(cause, listed(names), swarm), _remedy(cause, swarm))
            has_left_out = True
        else:
            notices.end(topic)
    if rounds_without_mix < MIN_ROUNDS:
        notices.end(NO_MIX)
        return
    says = f"No model was mixed in the last {MIN_ROUNDS} rounds, so this device learns only from its local data."
    notices.say(NO_MIX, says, "" if has_left_out else _remedy(WeightLossCause.LATE, swarm))


def note_protection(notices: Notices, swarm: SwarmFile, degree: int, needed: int) -> None:
    """Show a notice while this device has `degree` neighbours, but its rule protects only with `needed` or more."""
    if not 0 < degree < needed:
        notices.end(PROTECTION)
        return
    notices.say(
        PROTECTION,
        f"The mixer {swarm.method.mixer.name!r} protects against no attacker at present, "
        f"because fewer than {needed} neighbours are online.",
        f"Start or invite more devices. The swarm needs {needed + 1} members online, and {needed} neighbours for each.",
    )


def how_sites_count(swarm: SwarmFile) -> str:
    """Describe the setting `method.site_weights` and its effect in this swarm."""
    method = swarm.method
    if method.site_weights == "off":
        return "regardless of size"
    if method.site_weights == "equal":
        return "equally"
    if reason := features_of(swarm).rows.why_off:
        return f"equally, because {reason}"
    return "by their samples" + (f", each at most {100 * method.max_share:g} %" if method.max_share < 1 else "")


def _problem(cause: WeightLossCause, names: str, swarm: SwarmFile) -> str:
    if cause is WeightLossCause.BEHIND:
        return "This device is slower than its neighbours, so it often discards its local steps to catch up."
    if cause is WeightLossCause.ENDED:
        return "This device's script ended long before those of its neighbours, so the model may forget its data."
    reasons = {
        WeightLossCause.LATE: "they arrive too late or not at all",
        WeightLossCause.UNLINKED: "there is no link",
        WeightLossCause.STARTING: "the trainer there was starting",
        WeightLossCause.INVALID: "they are far too large, not finite or damaged",
        WeightLossCause.TOO_FEW: f"too few models arrive for the mixer {swarm.method.mixer.name!r}",
        WeightLossCause.REJECTED: f"the mixer {swarm.method.mixer.name!r} rejects them as unlike the others",
    }
    return f"The models of {names} get less than half of their expected weight, because {reasons[cause]}."


def _remedy(cause: WeightLossCause, swarm: SwarmFile) -> str:
    plain_mean = change_setting("method.mixer", "linear")
    if cause is WeightLossCause.UNLINKED:
        return "Run `murmuration doctor` on both devices. The other one may have rejected the models of this one."
    if cause is WeightLossCause.STARTING:
        return "This ends soon after that trainer has loaded its data. If it lasts, check `status` on that device."
    if cause is WeightLossCause.INVALID:
        return (
            "Ask the owner to check that device and its data. If its large weights are right, a founder can raise "
            "`limits.norm_cap_factor`. If it is broken, a founder can remove it with `murmuration swarm ban`."
        )
    if cause is WeightLossCause.ENDED:
        return (
            "Give all scripts the same number of epochs. If they count steps, use `swarm.range` or `by_epochs=False`."
        )
    if cause is WeightLossCause.TOO_FEW:
        needs = f"This mixer needs at least {min_members(swarm.method)} members in each mix."
        return f"{needs} Invite more devices, or let a founder choose the plain mean with {plain_mean}."
    if cause is WeightLossCause.REJECTED:
        mix_all = f"If all sites are honest, a founder can mix them all with {plain_mean}."
        return " ".join(["Ask the owner to check its data.", *_dropping_fewer(swarm), mix_all])
    check = "Check with `status` on that device that it trains. " if cause is WeightLossCause.LATE else ""
    return check + _waiting_longer(swarm)


def _dropping_fewer(swarm: SwarmFile) -> Iterator[str]:
    """Yield the ways in which a founder keeps more honest sites under nearest-neighbour averaging."""
    mixer = swarm.method.mixer
    if Trait.HAS_GATE not in traits_in(swarm.method, "mixer"):
        return
    if mixer.params.get("neighbours_per_f") or mixer.params.get("f", 1) > 1:
        fewer = shlex.quote(toml_value({"name": mixer.name, **mixer.params, "f": 1, "neighbours_per_f": 0}))
        yield f"To expect only one attacker, as `--attackers 1` does, run {change_setting('method.mixer', fewer)}."
    if not mixer.params.get("gate"):
        yield f"Our gate clips unusual models, and drops only far ones: {change_setting('method.mixer.gate', 'true')}."


def _waiting_longer(swarm: SwarmFile) -> str:
    """Return how a founder makes the swarm wait for a slow member."""
    if not traits_of(swarm.protocol.name).mixes_in_rounds:
        return f"Protocol {swarm.protocol.name!r} does not wait for slow devices; a swarm with the default method does."
    wait_s = max(MIN_WAIT_S, 4 * swarm.rounds.max_wait_s)
    commands = [change_setting("rounds.max_wait_s", f"{wait_s:.0f}")]
    if swarm.rounds.quorum < 1:
        commands.append(change_setting("rounds.quorum", "1"))
    return f"A founder can make all rounds wait for slow devices with {' and '.join(map(str, commands))}."
