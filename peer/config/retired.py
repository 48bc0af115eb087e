"""The one migration of stored swarms: each keeps its id, model, versions and members, and trains by today's rules.

Releases up to 0.11.0 chose a swarm's rules by its edition and by four settings. These stay in its file, because they
are part of its id and of its versions' stamps. No rule of training reads them any more.

`method.exact_tensors` keeps its effect, because it decides the hash of a layout, and the form of stored messages.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from peer.config.components import is_script
from peer.config.swarm_file import SwarmFile
from peer.release import PREVIOUS

ONE_SET_OF_RULES: Final = "0.12.0"  # the first release that applies them to all swarms

OF_EDITION_1 = "A script skips the steps that it has missed, and a changed script waits for the other sites."
OF_EDITION_2 = "Scripts go back for late sites (rounds.repeats), and wait for lost ones (rounds.last_wait_s)."


class Migration(NamedTuple):
    """A swarm under today's rules."""

    settings: SwarmFile  # they give the previous release today's messages, but they may have another id
    changed_rules: tuple[str, ...]  # as sentences

    @property
    def oldest_release(self) -> str:
        """The oldest release that can train with this one in the swarm."""
        return ONE_SET_OF_RULES if self.changed_rules else PREVIOUS


def as_run_today(swarm: SwarmFile) -> Migration:
    """Return how today's rules differ from those that `swarm` was created with."""
    method, has_script = swarm.method, is_script(swarm)
    has_squares = method.squares_every > 0
    retired = (  # a setting, today's value, whether it matters in this swarm, and its rule
        ("squares_packed", True, has_squares, "Each shared square takes one byte."),
        ("script_squares", "all", has_script and has_squares, "Large scripts share Adam's second moments too."),
        ("limits_momentum", True, has_script and has_squares, "The number of sites limits a script's momentum."),
        ("half_start", True, has_script and method.changes, "Large scripts send first weights in half precision."),
    )
    rules = [OF_EDITION_1, OF_EDITION_2][method.edition :] if has_script else []
    for name, value, matters, rule in retired:
        if matters and getattr(method, name) != value:
            method = replace(method, **{name: value})
            rules.append(rule)
    return Migration(replace(swarm, method=method), tuple(rules))
