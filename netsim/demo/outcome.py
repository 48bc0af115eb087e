"""The end of a demo: the version, its figure on the test set, and whether it has learned."""

import math
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from netsim.demo.results import POLL_S
from netsim.demo.run import DemoRun, raise_if_stuck
from netsim.local_swarm import LocalDaemon, SwarmError
from peer.cli.init import quoted, relative_path
from peer.cli.model.source import device_in, running_user_code
from peer.cli.terminal import peer_file_in
from peer.control.calls import FINISH, FinishRequest
from peer.errors import MurmurationError
from peer.evaluation.histograms import Z_95, wilson_interval
from peer.evaluation.metrics import ACCURACY, AUC, COMMON, EvaluationResult
from peer.status.device import Status, version_line
from peer.status.versions import HASH_DIGITS, VersionRow

VERSION_LIMIT_S = 600.0
REPORT_FILE = "report.html"


class MissedTargetError(MurmurationError):
    """The demo ran, but its model is not good enough."""


def await_version(run: DemoRun, *, ends_early: bool) -> VersionRow:
    """Return the version once all honest daemons rest with it. The first one is the founder. Raises `SwarmError`."""
    founder = run.honest[0]
    if ends_early:
        FINISH.send(peer_file_in(founder.folder), FinishRequest())
    deadline = time.monotonic() + VERSION_LIMIT_S
    while time.monotonic() < deadline:
        statuses = [daemon.status() for daemon in run.honest]
        if version := common_version(statuses):
            return version
        for daemon, name, status in zip(run.honest, run.names, statuses, strict=False):
            raise_if_stuck(daemon, name, status)
        time.sleep(POLL_S)
    status = founder.status()
    cause = "" if status is None else " ".join(["", version_line(status), *(one.says for one in status.notices)])
    raise SwarmError(f"the devices have not agreed on a version; their logs are in {founder.folder.parent}.{cause}")


def common_version(statuses: Sequence[Status | None]) -> VersionRow | None:
    """Return the version if all these devices rest with the same one."""
    first, *others = map(_ready_version, statuses)
    return first if first is not None and all(other and other.hash == first.hash for other in others) else None


def version_lines(version: VersionRow, out: Path) -> str:
    """Return the lines that name the version, and its report in the folder `out`."""
    ready = f"{version.title} is ready: one model from {version.attendance}; hash {version.hash[:HASH_DIGITS]}."
    return f"{ready}\nReport: {out / REPORT_FILE}\n"


def activation_line() -> str:
    """Return a line on how to get the command, if the shell would not find it, as after `make demo`."""
    script = Path(sys.prefix, "bin", "activate")
    if shutil.which("murmuration") or not script.exists():
        return ""
    return f"\nIn each new terminal, first type: . {quoted(relative_path(script))}"


def _ready_version(status: Status | None) -> VersionRow | None:
    version = None if status is None else status.version
    return version.current if version is not None and version.state == "ready" else None


def measure_model(daemon: LocalDaemon) -> EvaluationResult:
    """Measure the model that the commands of a stopped device use, on the common test set. Imports torch."""
    from peer.inference.model import evaluate_set

    device = device_in(daemon.folder)
    with running_user_code():
        stored = device.load_fitted().moved_to(device.peer.train.device)
        return evaluate_set(stored, stored.task.common_test(), COMMON, device.batch_size)


def main_figure(result: EvaluationResult) -> tuple[str, float | None]:
    """Return the name and the value of the metric for comparisons. For unequal classes, that is AUC."""
    if result.ranked is None:
        return result.metric, result.value
    is_exact = len(result.classes) == 2
    return AUC, result.auc if is_exact else result.ranked.auc.value


def has_learned(result: EvaluationResult) -> bool:
    """Return whether the model is better than a constant answer, beyond chance."""
    if result.ranked is not None:
        return result.ranked.auc.low > 0.5
    if result.value is None or not math.isfinite(result.value):
        return False
    if result.metric != ACCURACY:
        return result.value > Z_95**2 / result.samples  # R² of unrelated answers rarely exceeds this
    constant = max((row.samples for row in result.classes), default=0) / result.samples
    lowest, _ = wilson_interval(result.value, result.samples)
    return lowest > constant
