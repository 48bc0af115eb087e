"""The lies about versions of a device with the setting `attack`, for experiments on a swarm's defences.

Its trainer forges the models (`aggregation/attacks/`).
"""

import math
from collections.abc import Iterable

from msgspec.structs import replace

from peer.core.progress import LossCurve
from peer.core.versions.planning import FORGED_ROWS
from peer.core.versions.survey import Survey
from peer.versions.merging import VersionMerge
from peer.versions.site import SiteReporter
from peer.versions.training import VersionedTraining


class HostileReporter(SiteReporter):
    """Claims most of the rows, and calls for a version at once."""

    def _rows(self) -> int:
        return FORGED_ROWS

    def _curve(self) -> LossCurve:
        curve = super()._curve()
        return replace(curve, losses=tuple(map(math.exp, range(len(curve.losses)))))

    def _is_flat(self, survey: Survey) -> bool:  # noqa: ARG002
        return True


class HostileMerge(VersionMerge):
    """As the leader, it also proposes candidates that the others have not approved."""

    def _approved(self, survey: Survey, models: Iterable[bytes]) -> list[bytes]:  # noqa: ARG002
        return list(models)


class HostileTraining(VersionedTraining):
    """The daemon of an attacker passes this to `VersionService`."""

    reporter_class = HostileReporter
    merge_class = HostileMerge
