"""Lets an emulation decide a daemon's graph and cut its paths, by the file `net.wiring`. Real swarms have none."""

from collections.abc import Iterable
from pathlib import Path
from typing import ClassVar

import msgspec
import trio

from peer.core.messages import PeerId
from peer.errors import ConfigError
from peer.node import node
from topology.families.base import Family
from topology.graph import Graph, Node

LOOK_S = 0.25  # between two readings of the file
CUT_S = 2.0  # a cut ends this long after its last reading


class Wiring(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file, as JSON."""

    names: dict[str, str] = {}  # by peer id; the graph is that of these names
    edges: tuple[tuple[str, str], ...] | None = None  # between names; None: those of the swarm's graph family
    unreachable: tuple[PeerId, ...] = ()


class WiredFamily:
    """The swarm's graph `family`, as the file `path` changes it. Raises `ConfigError` if the file is unusable."""

    stable: ClassVar[bool] = False

    def __init__(self, family: Family, path: Path) -> None:
        self._family = family
        self._path = path
        self._wiring = self._read()

    def build(self, members: Iterable[Node], seed: int) -> Graph[Node]:
        named = {self._wiring.names.get(str(member), str(member)): member for member in members}
        edges = self._family.build(named, seed).edges if self._wiring.edges is None else self._wiring.edges
        return Graph.from_edges(named.values(), ((named[a], named[b]) for a, b in edges if a in named and b in named))

    async def follow(self, device: node.Node, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Apply the file to `device`, until cancelled."""
        device.follow_graph(self)
        task_status.started()
        while True:
            for peer in self._wiring.unreachable:
                await device.links.drop(peer, "no_path", CUT_S)
            await trio.sleep(LOOK_S)
            if (wiring := self._read()) != self._wiring:
                self._wiring = wiring
                device.follow_graph(self)

    def _read(self) -> Wiring:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=Wiring)
        except (OSError, msgspec.DecodeError) as error:
            raise ConfigError(f"net.wiring: {self._path}: {error}; only an emulation needs this setting") from error
