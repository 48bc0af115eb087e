"""One site during a run: its daemon, its script's loop, and its figures over time."""

from netsim.demo.script_site import ScriptSite
from netsim.emulation.rehearsal.progress import SiteProgress
from netsim.emulation.rehearsal.results import OFFLINE, Sample, SiteResult
from netsim.emulation.stage import LivePeer
from peer.status.history import finite
from peer.status.versions import VersionRow

MAX_SAMPLES = 1000
STARTING, FINISHED = "starting", "finished"


class RehearsedSite:
    """The site `name`, whose daemon is `device`."""

    def __init__(self, name: str, device: LivePeer) -> None:
        self.name = name
        self.device = device
        self.script = ScriptSite(name, device.daemon)
        self.progress = SiteProgress(device.daemon.folder)
        self.metric = ""  # of its `evaluate`, once that has run
        self._samples: list[Sample] = []
        self._between_s = 0.0  # the least time between two samples
        self._loss: float | None = None

    @property
    def is_online(self) -> bool:
        return self.device.is_wanted and not self.device.is_frozen

    @property
    def version(self) -> VersionRow | None:
        """The version that this site would export."""
        versions = self.device.status and self.device.status.version
        return (versions.default or versions.provisional or versions.current) if versions else None

    @property
    def rests(self) -> bool:
        """Whether the script has run its last lines, and the daemon has nothing left to do."""
        status = self.device.status
        if status is None or not self.script.has_finished:
            return False
        return status.state == "done" if status.version is None else status.version.resting is not None

    @property
    def is_ready(self) -> bool:
        """Whether the script has reached its loop since its last start, or needs no further start."""
        status = self.device.status
        return status is not None and (status.trainer.state in ("ready", "busy") or self._has_final_model)

    @property
    def _has_final_model(self) -> bool:
        return self.progress.has_begun_last_lines or self.script.has_finished

    @property
    def state(self) -> str:
        """The word for the screen. After the script's loop, the daemon's state may be that of a stand-in."""
        status = self.device.status
        if not self.is_online:
            return OFFLINE
        if self._has_final_model:
            return FINISHED
        return status.state if status is not None and self.is_ready else STARTING

    def look(self) -> None:
        """Read the news of the daemon and the script."""
        self.device.look()
        self.progress.look()
        self.script.news(is_down=not self.device.has_died)
        if self.device.has_died:
            self.script.fail("its daemon has ended")
        if (status := self.device.status) is not None:
            self.metric = self.metric if status.accuracy_own is None else status.metric
            self._loss = self._loss if status.loss is None else finite(status.loss)

    def sample(self, now_s: float) -> None:
        """Add a point to the curves. A long run keeps fewer points."""
        if self._samples and now_s < self._samples[-1].at_s + self._between_s:
            return
        status, at_s = self.device.status, round(now_s, 2)
        if self.is_online and status is not None and self.is_ready:
            epochs = round(self.progress.epochs, 3)
            self._samples.append(Sample(at_s, epochs, finite(status.accuracy_own), finite(status.loss)))
        else:
            self._samples.append(Sample(at_s))
        if len(self._samples) > MAX_SAMPLES:
            self._samples = self._samples[::2]
            self._between_s = now_s / len(self._samples)

    def result(self, exported: VersionRow | None, furthest_epochs: float) -> SiteResult:
        """Return the site's result. A site that is lost has missed the rest of the others' `furthest_epochs`."""
        status, progress = self.device.status, self.progress
        if exported is None:
            score = None if status is None else status.accuracy_own
        else:
            score = next((row.value for row in exported.sites if row.peer == self.device.daemon.peer_id), None)
        rest = 0.0 if self.is_online or progress.has_ended else furthest_epochs - progress.epochs
        return SiteResult(
            name=self.name,
            is_online=self.is_online,
            score=finite(score),
            loss=self._loss,
            epochs=round(progress.epochs, 2),
            missed_epochs=round(progress.missed_epochs + rest, 2),
            repeated_epochs=round(progress.repeated_epochs, 2),
            version=self.version.hash if self.version else "",
            notices=status.notices if status else (),
            samples=tuple(self._samples),
        )
