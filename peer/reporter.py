"""Collects this device's figures from the parts of its daemon, and publishes them to the other members."""

import trio
from msgspec.structs import replace

from peer.config.disclosure import Disclosure
from peer.core.sources import Source
from peer.core.versions.metrics import MAX_NAME
from peer.learning.gain import SoloBaselines
from peer.monitoring.device_status import StatusReporter
from peer.monitoring.metrics_history import LOOK_S
from peer.node.device_parts import DeviceParts
from peer.runner import CurrentLearning
from peer.state.member_report import MemberReport, publish_report
from peer.state.schema import OfferedModel
from peer.state.shared_state import SharedState
from peer.status.history import RoundHistory
from peer.status.progress import CurvePoint, SiteProgress, sendable, thinned


class MemberReporter:
    """The source of this device's `MemberReport`."""

    def __init__(
        self,
        parts: DeviceParts,
        current: CurrentLearning,
        reporting: StatusReporter,
        alone: SoloBaselines,
        history: RoundHistory,
    ) -> None:
        self._parts = parts
        self._current = current
        self._reporting = reporting
        self._alone = alone
        self._history = history

    async def publish(self, state: SharedState) -> None:
        """Keep this device's name and figures up to date in the shared state, until cancelled."""
        await publish_report(
            state,
            name=self._parts.peer.identity.name,
            report=self.report,
            num_members=lambda: len(self._parts.node.membership.members()),
            rng=self._parts.rng,
            news=self._news,
        )

    async def _news(self) -> None:
        """Return when there are figures that members should get at once: the final ones, or new ones for the gain."""

        def urgent() -> object:
            progress = self._current.supervisor().progress
            final = progress.state == "done" and progress.accuracy
            return (
                final,
                self._alone.own,
                self._alone.measured,
                self._reporting.is_apart,
                self._reporting.gradients.has_nan,
                self._current.gain.newest is None,
            )

        if self._current.learning is None:
            await trio.sleep_forever()
        before = urgent()
        while urgent() == before:  # noqa: ASYNC110  # there is no event, and polling is cheap
            await trio.sleep(LOOK_S)

    def report(self) -> MemberReport:
        """Return the figures for other members. Figures from local data are withheld if the swarm hides such data."""
        status, public, learning = self._reporting.status(), self._parts.content.newest_public, self._current.learning
        if learning is None or self._parts.node.only_measures:
            return MemberReport()
        policy = Disclosure.for_swarm(self._current.swarm)
        held_out = policy.shareable(learning.progress.own_accuracy)
        mixed = learning.progress.mixed
        persons_in_loss = None if status.data is None else status.data.persons_in_loss
        report = MemberReport(
            round=status.round,
            accuracy=status.accuracy_mixed if status.has_common_test else None,
            loss=status.loss if policy.allows(Source.TRAINING_ERROR, persons_in_loss) else None,
            device=status.trainer.device,
            snapshot=None if public is None else (public.cid, OfferedModel(public.root.round, public.root.size_bytes)),
            standings=mixed.standings if mixed is not None else {},
            held_out=None if held_out is None else held_out.sums,
            alone=self._alone.own,
            alone_here=self._alone.measured,
            is_apart=self._reporting.is_apart,
            gradient_scale=self._reporting.gradients.scale,
            has_nan_steps=self._reporting.gradients.has_nan,
            log_loss=None if held_out is None else held_out.log_loss,
            histograms=held_out.histograms if held_out is not None and self._current.common.shares_histograms else (),
        )
        return policy.redact(report)

    def progress(self, since: int, *, has_figures: bool) -> SiteProgress:
        """Return what a job's members may know of the training, with the points from the round `since` on.

        The policy judges the present data, so it has no points of rounds with other data.
        """
        policy, figures = Disclosure.for_swarm(self._current.swarm), self._reporting.figures()
        has_figures = has_figures and not policy.why_hidden
        held_out = policy.shareable(self._current.supervisor().progress.own_accuracy)
        has_loss = has_figures and self.report().loss is not None
        has_score = has_figures and (figures.has_common_test or held_out is not None)

        def allowed(loss: float | None, score: float | None) -> dict[str, float | None]:
            return {"loss": sendable(loss) if has_loss else None, "score": sendable(score) if has_score else None}

        metric = figures.metric[:MAX_NAME] if has_score else ""
        newest = replace(self._reporting.progress(), metric=metric, **allowed(figures.loss, figures.accuracy_mixed))
        first = max(1, min(since, newest.round))
        points = [one for one in self._history.points if one.round >= first and one.samples == figures.samples]
        curve = [CurvePoint(one.round, one.at_s, **allowed(one.loss, one.accuracy)) for one in points]
        return SiteProgress(policy.redact(newest), thinned(curve) if has_loss or has_score else ())
