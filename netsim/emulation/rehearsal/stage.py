"""The events of a rehearsal, applied to its sites, and the outages that they cause."""

from collections.abc import Callable, Collection, Iterable, Sequence

from msgspec.structs import replace

from netsim.emulation.backends import Backend
from netsim.emulation.rehearsal.population import ScriptPopulation
from netsim.emulation.rehearsal.results import CUT_OFF, FROZEN, OFFLINE, FaultSpan
from netsim.emulation.stage import EmulatedWorld, LivePeer
from netsim.virtual.event_queue import EventQueue

Fault = tuple[str, tuple[str, ...]]
"""The kind of an outage, and its sites."""


class ScriptWorld(EmulatedWorld):
    """An `EmulatedWorld` whose sites slow down by a cue, because a signal would reach only a script's launcher."""

    def __init__(
        self, population: ScriptPopulation, devices: Sequence[LivePeer], backend: Backend, queue: EventQueue
    ) -> None:
        super().__init__(population, devices, backend, queue)
        self.outages: list[FaultSpan] = []
        self.last_planned_s = 0.0  # the end of the latest event with a duration
        self._script_population = population
        self._sides = [0] * len(devices)
        self._factors = [1.0] * len(devices)
        self._open: dict[Fault, int] = {}  # the place of each present outage in `outages`

    def partition(self, groups: Sequence[Iterable[int]]) -> None:
        self._sides = self.sides_of(groups)
        super().partition(groups)

    def heal(self) -> None:
        self._sides = [0] * len(self._devices)
        super().heal()

    def slow(self, peers: Iterable[int], factor: float) -> None:
        for peer in peers:
            self._factors[peer] = factor

    def after(self, delay_s: float, verb: Callable[..., None], *args: object) -> None:
        self.last_planned_s = max(self.last_planned_s, self._queue.now + delay_s)
        super().after(delay_s, verb, *args)

    def slowdown_of(self, peer: int) -> float:
        return self._script_population.slowdown_of(peer) * self._factors[peer]

    @property
    def is_disturbed(self) -> bool:
        """Whether any site is away or cut off."""
        return len(self.reached_from(0)) < len(self._devices)

    def reached_from(self, peer: int) -> list[LivePeer]:
        """Return the running sites on the side of `peer`, which may be among them."""
        beyond = self.live_graph.unreachable(peer)
        near = (one for one in self._devices if self._sides[one.index] == self._sides[peer] and one.index not in beyond)
        return [device for device in near if device.is_wanted and not device.is_frozen]

    def note_outages(self, starting: Collection[str]) -> None:
        """Update `outages` up to now. A site that has come back stays offline while it is `starting`."""
        now_s = round(self._queue.now, 2)
        present = self.faults() | ({(OFFLINE, (name,)) for name in starting} & self._open.keys())
        for key, place in self._open.items():
            self.outages[place] = replace(self.outages[place], until_s=now_s, has_ended=key not in present)
        for kind, sites in sorted(present - self._open.keys()):
            self._open[kind, sites] = len(self.outages)
            self.outages.append(FaultSpan(kind=kind, sites=sites, from_s=now_s, until_s=now_s))
        self._open = {key: place for key, place in self._open.items() if key in present}

    def is_offline(self, site: str) -> bool:
        """Return whether a site is away, or has not been ready since its return."""
        return (OFFLINE, (site,)) in self._open

    def faults(self) -> set[Fault]:
        """Return what the events keep away or apart now."""
        names = self._script_population.sites
        present: set[Fault] = set()
        for device in self._devices:
            if device.is_frozen or not device.is_wanted:
                present.add((FROZEN if device.is_frozen else OFFLINE, (names[device.index],)))
        for side in sorted(set(self._sides))[1:]:
            present.add((CUT_OFF, tuple(name for name, its in zip(names, self._sides, strict=True) if its == side)))
        return present
