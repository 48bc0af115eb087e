"""Rewords advice for a job, which never changes its settings and never restarts. Its user submits a new job instead.

The daemon and the trainer write all advice for an ordinary swarm. `for_job` is applied where a job's texts reach a
reader: its status, its log, its version's notes, its failure, and the errors of commands. It matches only our own
commands in backticks and our own sentences, so names and paths stay as they are.
"""

import re
from typing import Any, cast

import msgspec

AGAIN = "To train again with all sites, submit the job again."
REWORDINGS = {
    # Sentences
    r"To train again with all sites, stop them, and start each with `[^`]*`\.": AGAIN,
    r"To train together, stop all sites\. Then start each with its usual command and the option --new-run\.": AGAIN,
    r"To train again, bring all sites online\. A founder then adds rounds: `[^`]*`\.": AGAIN,
    r"To train again, change it or use `run --new-run`\.": AGAIN,
    r"For an independent run, use jobs: `[^`]*`\.": "For an independent run, submit the job again.",
    r"train again at all sites with `murmuration run DIR --new-run -- COMMAND`": "submit the job again",
    r"make a new swarm without --from: `murmuration swarm new NEW --task script`": "submit a job without --from",
    r"add the class: murmuration swarm new NEW_DIR --from DIR (--add-class .*) -y": r"submit the job again with \1",
    r"code or its packages, delete the folder state/snapshots, and start the device again\. To change the model at all "
    r"sites, make a new swarm\.": "packages or the data. Then submit the job again.",
    # Commands
    r"`murmuration swarm set (\S+) ([^`]+?)(?: FOUNDER_DIR)?`": r"`murmuration job submit --set \1=\2 ...`",
    r"`murmuration swarm set`": "`murmuration job submit --set`",
    r"`murmuration swarm new NEW_DIR --from (?:OLD_)?DIR[^`]*`": "`murmuration job submit --from JOB ...`",
    r"`murmuration swarm new --start-members N`": "`murmuration job submit --min-sites N ...`",
    r"`(?:murmuration )?swarm new (--param [^`]+)`": r"`murmuration job submit \1 ...`",
    r"`murmuration export DIR --cid ": "`murmuration export DIR/jobs/NAME --cid ",
    # The words before a replaced command
    r"new swarm(?=[a-z ,:']*`murmuration job submit )": "new job",
}
"""Patterns and their replacements, in the order of their use."""

_ANY = re.compile("|".join(REWORDINGS))


def for_job[T](value: T) -> T:
    """Return a text, or a tuple or struct with texts, with the advice that suits a job. Other values stay."""
    return cast(T, _reworded(value))


def _reworded(value: Any) -> Any:
    if isinstance(value, msgspec.Struct):
        fields = {name: _reworded(one) for name, one in msgspec.structs.asdict(value).items()}
        return msgspec.structs.replace(value, **fields)
    if type(value) is tuple:
        return tuple(map(_reworded, value))
    if isinstance(value, str) and _ANY.search(value):
        for pattern, replacement in REWORDINGS.items():
            value = re.sub(pattern, replacement, value)
    return value
