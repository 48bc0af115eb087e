"""Measurements of real daemons, in the same rows as those of a simulation.

A daemon is measured at its newest checkpoint, and has that checkpoint's round in a row by time. It counts as online
once its trainer takes part, even without a link.
"""

import math
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np
import safetensors
import torch
from torch import Tensor

from netsim.emulation.graphs import LiveGraph
from netsim.emulation.population import LivePopulation
from netsim.emulation.stage import LivePeer
from netsim.local_swarm import log_events
from netsim.results.histories import GraphHistory
from netsim.results.run_folder import BY_TIME, RunWriter, TotalsRow, exchanges_in
from netsim.scenario.scenario_file import Scenario
from netsim.virtual.cohorts.base import Cohort
from netsim.virtual.curve import Columns, CurveWriter, Instant
from netsim.virtual.models.probe import ModelProbe, Quality, quality_of
from netsim.virtual.models.work import Evaluation
from netsim.virtual.run import TAIL_GROWTH, measured_peers
from peer.config.protocols import traits_of
from peer.core.messages import PeerId
from peer.store.snapshots import MIXED, SnapshotHeader
from peer.train.trainer.checkpoint import LOCAL
from topology.disruption import within
from topology.graph import Graph
from topology.spectra import connectivity

TRIES = 5


class StoredModels(Evaluation):
    """Evaluates each peer's checkpoints, or its initial model if it has none.

    `folders[i]` is the trainer's folder of peer i, and `names[i]` its peer id. Under the protocol `rounds`, a
    checkpoint has the model as the last exchange left it, even if local steps have followed.
    """

    def __init__(self, scenario: Scenario, cohort: Cohort, folders: Sequence[Path], names: Sequence[str]) -> None:
        self._scenario = scenario
        self._cohort = cohort
        self._folders = folders
        self._known = dict(enumerate(cohort.first_models(names)))
        self.rounds: dict[int, int] = {}
        """The rounds in each peer's model as last loaded. A daemon may be further than its newest checkpoint."""
        self._reported = [("", 0)] * len(names)  # name and round of each peer's last checkpoint that `report` has read

    def look(self, peers: Sequence[int]) -> None:
        """Load the newest models."""
        for peer in peers:
            for _ in range(TRIES):  # the trainer may replace the checkpoint while it is read
                headers = self._headers(peer)
                header = _header(headers[-1]) if headers else None
                if header is not None and (x := self._model(peer, headers[-1])) is not None:
                    self._known[peer] = x
                    self.rounds[peer] = self._round_in(header)
                    break

    def models(self, peers: Sequence[int]) -> Tensor:
        """Return the models of peers as last loaded, [len(peers), D]."""
        return torch.stack([self._known[peer] for peer in peers])

    def report(self, peer: int, probe: ModelProbe) -> int:
        """Pass the peer's new checkpoints to `probe`. Return the number of rounds in its newest one."""
        for path in self._headers(peer):
            if path.name > self._reported[peer][0] and (header := _header(path)) is not None:
                round, step = divmod(header.round, self._scenario.method.gossip_steps)
                self._reported[peer] = path.name, self._round_in(header)
                is_due = not step and round == self._reported[peer][1] and probe.is_due(round)
                if is_due and peer in probe.peers and (x := self._model(peer, path)) is not None:
                    probe.mixed([peer], [round], x[None])
        return self._reported[peer][1]

    def _round_in(self, header: SnapshotHeader) -> int:
        round = header.round // self._scenario.method.gossip_steps
        return min(round, self._scenario.rounds.total or round)

    def _headers(self, peer: int) -> list[Path]:
        return sorted(self._folders[peer].glob("checkpoint-*.json"))

    def _model(self, peer: int, path: Path) -> Tensor | None:
        """Return the model [D] of the checkpoint with this header, or None if it is gone or nothing is mixed yet."""
        has_rounds, header = traits_of(self._scenario.protocol.name).mixes_in_rounds, _header(path)
        if header is None or (has_rounds and header.trained and not header.round):
            return None
        try:
            with safetensors.safe_open(path.with_suffix(".safetensors"), "pt") as file:
                names = file.keys()
                x: Tensor = file.get_tensor(MIXED if has_rounds and MIXED in names else "store.x")[0]
                private = {name.removeprefix(LOCAL): file.get_tensor(name) for name in names if name.startswith(LOCAL)}
        except OSError, safetensors.SafetensorError:
            return None
        self._cohort.set_private_state(peer, private)
        return x


def _header(path: Path) -> SnapshotHeader | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=SnapshotHeader)
    except OSError, msgspec.DecodeError:
        return None


class LiveRecorder:
    """Writes a row at the beginning, at the times that the scenario sets, and at the end."""

    def __init__(
        self,
        population: LivePopulation,
        devices: Sequence[LivePeer],
        live_graph: LiveGraph,
        models: StoredModels,
        writer: RunWriter,
    ) -> None:
        self._population = population
        self._devices = devices
        self._live_graph = live_graph
        self._models = models
        self._curve = CurveWriter(writer, self._written)
        self._graphs = GraphHistory(writer.part, population.names)
        self._settings = population.scenario.measure
        self._traits = traits_of(population.scenario.protocol.name)
        self._is_sampled = not self._traits.all_members_train
        self._next_s, self._next_round = self._settings.every_s, self._settings.every_rounds
        self.last_accuracy: float | None = None
        bad = set(population.roles.attackers)
        honest = [device.index for device in devices if device.index not in bad]
        count = self._settings.peers
        self.measured = sorted(measured_peers(honest, count, population.seed)) if count else honest
        self._is_by_round = self._traits.mixes_in_rounds and not self._settings.every_s
        every = self._settings.every_rounds if self._is_by_round else 0
        self._probe = ModelProbe(models, population.scenario, self.measured, every=every, keeps_newest=False)

    def look(self, now_s: float, round: int) -> None:
        """Measure if a measurement is due. `round` is that of the median peer."""
        if self._settings.every_s:
            if now_s >= self._next_s:
                self._next_s = now_s - now_s % self._settings.every_s + self._settings.every_s
                self.measure(now_s)
        elif round >= self._next_round:
            due = round - round % self._settings.every_rounds
            self._next_round = due + self._settings.every_rounds
            if self._is_by_round:
                self._curve.begin_round(due, self._instant(now_s))
                self._measure_by_time(now_s)
            else:
                self.measure(now_s)
        elif self._is_by_round and 0 < self._population.scenario.rounds.total <= round and now_s >= self._next_s:
            self._measure_by_time(now_s)  # slow peers are finishing
        if self._is_by_round:
            saved = [self._models.report(peer, self._probe) for peer in self.measured]
            online = (last for peer, last in zip(self.measured, saved, strict=True) if self._devices[peer].is_online)
            self._curve.write_rounds(self._after_round, min(online, default=math.inf))

    def measure(self, now_s: float) -> None:
        """Write a row with the newest mixed models."""
        instant, quality = self._by_time(now_s)
        self._curve.write(instant, quality)
        if self._is_by_round:
            self._curve.write(instant, quality, BY_TIME)

    def _measure_by_time(self, now_s: float) -> None:
        self._next_s = (1 + TAIL_GROWTH) * now_s
        self._curve.write(*self._by_time(now_s), BY_TIME)

    def _by_time(self, now_s: float) -> tuple[Instant, Quality]:
        """Measure the newest mixed models. A measured peer's row has the round of that model."""
        peers = self._with_models()
        instant, quality = self._instant(now_s), self._newest(peers)
        if not self._is_sampled:
            rows = np.isin(instant.columns["peer"], peers)
            instant.columns["round"][rows] = [self._models.rounds.get(peer, 0) for peer in peers]
        return instant, quality

    def finish(self, now_s: float) -> None:
        """Write the remaining rows. The daemons have stopped, and may have ended rounds since their last status."""
        if self._traits.mixes_in_rounds:
            for device in self._devices:
                device.round = max(device.round, self._models.report(device.index, self._probe))
        self._curve.write_rounds(self._after_round)
        self.measure(now_s)

    def _written(self, row: TotalsRow) -> None:
        self.last_accuracy = row.accuracy_mean

    def graph(self) -> Graph[PeerId]:
        """Return the graph of links that both ends report. With MoDeST, return the computed neighbour graph."""
        names, index_of = self._population.names, self._population.index_of
        if self._is_sampled:
            online = [names[device.index] for device in self._devices if device.is_online]
            return Graph.from_edges(online, within(self._live_graph.usable, online).edges)
        linked = {
            device.index: {index_of[PeerId(row.peer)] for row in device.status.neighbours if row.linked}
            for device in self._devices
            if device.is_online and device.status is not None
        }
        return Graph(
            {
                names[peer]: [names[other] for other in others if peer in linked.get(other, ())]
                for peer, others in linked.items()
            }
        )

    def paths(self) -> Counter[str]:
        """Count the direct and the relayed links that the daemons report."""
        path = {
            frozenset((device.daemon.peer_id, row.peer)): row.path
            for device in self._devices
            if device.is_online and device.status is not None
            for row in device.status.neighbours
            if row.linked
        }
        num_relayed = Counter(path.values())["relayed"]
        return Counter(links_direct=len(path) - num_relayed, links_relayed=num_relayed)

    def _round(self, device: LivePeer) -> int:
        """Return a peer's round. With MoDeST all peers count as being in the newest round."""
        return max(other.round for other in self._devices) if self._is_sampled else device.round

    def _with_models(self) -> list[int]:
        """Return the online peers whose models are evaluated. MoDeST has only one model."""
        here = [peer for peer in self.measured if self._devices[peer].is_online]
        return here[:1] if self._is_sampled else here

    def _newest(self, peers: Sequence[int]) -> Quality:
        """Measure the peers' newest mixed models."""
        self._models.look(peers)
        if self._is_sampled and peers:
            newest = self._newest_mean()
            return Quality({peers[0]: float(self._models.accuracy(peers)[0]) if newest is None else newest})
        found = quality_of(self._models, peers, has_merged=self._settings.merged)
        return found._replace(trained={peer: last[max(last)] for peer in peers if (last := self._trained(peer))})

    def _after_round(self, round: int) -> Quality:
        found = self._probe.close(round)
        return found._replace(trained={peer: self._trained(peer).get(round, math.nan) for peer in found.accuracy})

    def _trained(self, peer: int) -> dict[int, float]:
        """Return the logged accuracy after each round's local steps, because no checkpoint contains those models."""
        log = self._devices[peer].daemon.log_path
        if not self._settings.trained or not log.exists():
            return {}
        lines = (line for line in log_events(log, ("round", "round_without_exchange")) if not line.get("gossip_step"))
        found = {line["round"] + 1: line.get("accuracy_local", line.get("accuracy")) for line in lines}
        return {round: value for round, value in found.items() if isinstance(value, float)}

    def _newest_mean(self) -> float | None:
        """Return the logged accuracy of MoDeST's newest aggregate, because no checkpoint contains that model."""
        logs = [self._devices[peer].daemon.log_path for peer in self.measured]
        lines = [line for log in logs if log.exists() for line in log_events(log, ("averaged",))]
        newest = max(lines, key=lambda line: int(line["round"]), default=None)
        return None if newest is None else float(newest["accuracy"])

    def _instant(self, now_s: float) -> Instant:
        graph = self.graph()
        self._graphs.add(round(now_s, 3), graph)
        return Instant(self._totals(now_s, graph), self._columns(graph))

    def _totals(self, now_s: float, graph: Graph[PeerId]) -> TotalsRow:
        online = [device for device in self._devices if device.is_online]
        rounds = sorted(map(self._round, online)) or [0]
        parts = connectivity(graph)
        losses = [device.status.loss for device in online if device.status and device.status.loss is not None]
        counts = sum((device.counts for device in self._devices), Counter[str]())
        return TotalsRow(
            at_s=round(now_s, 3),
            round_min=rounds[0],
            round_median=rounds[len(rounds) // 2],
            round_max=rounds[-1],
            num_alive=len(online),
            num_components=parts.num_components,
            largest_component=parts.largest_component,
            num_isolated=parts.num_isolated,
            loss_mean=sum(losses) / len(losses) if losses else None,
            bytes_sent=counts["bytes_out"],
            messages_sent=counts["models_served"],
            transfers_broken=counts["requests_failed"],
            node_rounds=sum(map(self._round, self._devices)),
            exchanges=exchanges_in(counts),
        )

    def _columns(self, graph: Graph[PeerId]) -> Columns:
        names = self._population.names
        devices = [self._devices[peer] for peer in self.measured]
        return {
            "peer": np.array(self.measured, dtype=np.int32),
            "round": np.array([self._round(device) for device in devices], dtype=np.int32),
            "alive": np.array([device.is_online for device in devices]),
            "degree": np.array([graph.degree(names[p]) if names[p] in graph else 0 for p in self.measured], np.int32),
            "bytes_in": np.array([device.counts["bytes_in"] for device in devices], dtype=np.int64),
            "bytes_out": np.array([device.counts["bytes_out"] for device in devices], dtype=np.int64),
        }
