"""The notices about pooled results that a script may not expect."""

from collections.abc import Sequence, Set

from peer.advice import new_swarm
from peer.core.pooling.results import PoolResult
from peer.quoting import listed
from peer.status.notices import Notices

RENAME = "give the call a new name at all sites, or start a new swarm"


def note_results(notices: Notices, used: Sequence[PoolResult], changed: Set[str], *, is_alone: bool) -> None:
    """Show or end the notices for the results that a script has `used`. The names in `changed` had other inputs."""

    def show(topic: str, results: Sequence[PoolResult], says: str, do: str) -> None:
        if results:
            notices.say(topic, says.format(listed([str(result.call) for result in results])), do)
        else:
            notices.end(topic)

    show(
        "pooled alone",
        [result for result in used if len(result.inputs) == 1 and not is_alone],
        "The result of {} has the data of only one site, and is fixed for all later ones.",
        f"To pool over N sites, start again with {new_swarm('--start-members N', '--min-sites N')}.",
    )
    show(
        "pooled inputs",
        [result for result in used if result.call.name in changed],
        "This site has other inputs for {} than at first, but the script gets the fixed result.",
        f"The model has learned with that result. To pool again, {RENAME}.",
    )
    lists = [result for result in used if result.call.function == "all_gather" and not result.error]
    show(
        "pooled sites",
        lists if len({frozenset(result.inputs) for result in lists}) > 1 else [],
        "The lists of {} have different sites.",
        "If these values belong together, gather them in one dictionary with a new name.",
    )
