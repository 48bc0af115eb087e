"""The peers of a simulation as real devices, with keys and settings files.

Peer i has the same samples, class and place in the graph as the simulation's peer i, so targets select the same peers.
"""

import hashlib
import shutil
from pathlib import Path

import msgspec

from netsim.containers.compose_file import SiteScript
from netsim.scenario.mixing_matrix import filled_weights
from netsim.scenario.network import is_physical
from netsim.scenario.peers import names_of
from netsim.scenario.reading import content_hash, graph_file, recorded
from netsim.scenario.scenario_file import ATTACK_EVENTS, Scenario
from netsim.scenario.upkeep import Upkeep
from netsim.scenario.user_code import plug_ins_in
from netsim.virtual.population import Population, distribution, population_of
from netsim.virtual.workload import passes_of
from peer.config.features import hops_of
from peer.config.net_settings import NetSettings
from peer.config.peer_file import (
    AttackerSettings,
    DataSettings,
    LogSettings,
    PeerFile,
    StoreSettings,
    SwarmSettings,
    TrainSettings,
)
from peer.config.swarm_file import SwarmFile
from peer.identity import Identity, create_key_file, seal
from peer.train.team.modules import hashes_of, modules_beside
from peer.train.team.task_files import HASHES, MODULES, code_of_task, task_files
from topology.registry import ComponentSpec


def swarm_task(task: ComponentSpec) -> ComponentSpec:
    """Return a scenario's task in the form of a swarm file: file names with hashes. Raises `ConfigError`."""
    params = dict(task.params)
    if modules := _modules_of(task):
        params[MODULES] = hashes_of(modules)
    for file in task_files(task):
        if file.parameter == MODULES:
            continue
        params[file.parameter] = Path(file.name).name
        params[HASHES[file.parameter]] = file.sha256 or content_hash(Path(file.name)).hex()
    return ComponentSpec(task.name, params)


def copy_task_files(task: ComponentSpec, folder: Path) -> None:
    """Copy the files of a scenario's task into a device's folder."""
    for file in task_files(task):
        if file.parameter != MODULES:
            shutil.copy(file.name, folder)
    for name, content in _modules_of(task).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)


def _modules_of(task: ComponentSpec) -> dict[str, bytes]:
    code = code_of_task(task)
    return {} if code is None else modules_beside(Path(code.name))


SAMPLES = "samples.txt"
WIRING = "wiring.json"
ATTACKING = "attacking"  # exists in an attacker's folder while it attacks
PATIENCE_S = 600.0
"""Hang timeout of trainers. It is long, because early trainers are stopped until all peers have begun."""
STORE = StoreSettings(keep=16, max_bytes=16 * 1024**3)
"""Checkpoints must stay until they are measured, and several rounds may pass between two polls."""
SPARE_LINKS = 8
"""Links that a daemon may have besides those to its neighbours."""


class LivePopulation:
    """The peers of a scenario under a seed. Peers are numbers; number i is the i-th of the sorted peer ids."""

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self.scenario = scenario
        self.seed = seed
        self.plug_ins = plug_ins_in(recorded(scenario))
        self.names = names_of(scenario.peers.count)
        made = [Identity(_secret(seed, number)) for number in range(len(self.names))]
        self.identities = sorted(made, key=lambda identity: identity.peer_id)
        self.index_of = {identity.peer_id: peer for peer, identity in enumerate(self.identities)}
        topology = scenario.topology
        self.upkeep = Upkeep(topology, self.names, seed, is_physical=is_physical(scenario))
        self.has_hops = hops_of(scenario) is not None
        self.whole = self.upkeep.whole
        self.data_paths: dict[int, Path | None] = {}
        """The data file of each device that reads only one file of the scenario's set."""
        self._step_s = distribution(scenario.world.step_s).mean
        if usual := scenario.world.step_samples:
            self._step_s *= passes_of(scenario) * scenario.method.batch_size / usual
        self.max_links = max(32, SPARE_LINKS + max(map(self.whole.degree, self.names)))
        self.roles: Population = population_of(scenario, seed, self.names, self.upkeep.network, self.upkeep.positions)

    def step_s_of(self, peer: int) -> float:
        """Return how long a local step of this device should take."""
        return self._step_s / self.roles.speed[peer]

    def script_of(self, peer: int) -> SiteScript | None:  # noqa: ARG002  a script's population has one
        """Return the script that trains at this device."""
        return None

    def data_of(self, peer: int) -> DataSettings:
        """Return a device's data settings, which select its samples of the set."""
        settings = self.scenario.data
        whole = Path(settings.path) if settings.path else None
        return DataSettings(
            path=self.data_paths.get(peer, whole),
            test=Path(settings.test) if settings.test else None,
            holdout=settings.holdout,
            samples=Path(SAMPLES),
        )

    def swarm_file(self, num_first: int) -> SwarmFile:
        """Return the swarm file with the scenario's tables. `num_first` daemons begin together."""
        scenario = self.scenario
        members = max(scenario.rounds.start_members, num_first)
        weights = filled_weights(scenario.method.weights, graph_file(scenario), list(self.index_of))
        membership = scenario.membership
        has_versions = scenario.stop.version and not scenario.rounds.total
        if has_versions:
            membership = msgspec.structs.replace(membership, founder=self.identities[0].peer_id)
        return SwarmFile(
            name=scenario.name,
            seed=self.seed,
            task=swarm_task(scenario.task),
            topology=scenario.topology.method_graph,
            sampler=scenario.topology.sampler,
            protocol=scenario.protocol,
            method=msgspec.structs.replace(scenario.method, weights=weights),
            rounds=msgspec.structs.replace(scenario.rounds, start_members=members, versions=has_versions),
            limits=scenario.limits,
            membership=membership,
            privacy=scenario.privacy,
        )

    def peer_file(self, peer: int, bootstrap: tuple[str, ...], net: NetSettings) -> PeerFile:
        bad = self.roles.attackers
        attack = AttackerSettings()
        code = code_of_task(swarm_task(self.scenario.task))
        if peer in bad:
            accomplices = tuple(self.identities[other].peer_id for other in bad if other != peer)
            is_timed = any(entry.event.name in ATTACK_EVENTS for entry in self.scenario.timeline)
            while_file = Path(ATTACKING) if is_timed else None
            attack = AttackerSettings(
                attack=self.scenario.attack.attack, accomplices=accomplices, while_file=while_file
            )
        return PeerFile(
            swarm=SwarmSettings(bootstrap=bootstrap),
            net=msgspec.structs.replace(net, max_links=self.max_links, wiring=Path(WIRING)),
            train=TrainSettings(
                step_s=self.step_s_of(peer),
                hang_timeout_s=PATIENCE_S,
                checkpoint_every_s=0.0,
                trusts=() if code is None else (code.sha256,),
            ),
            data=self.data_of(peer),
            store=STORE,
            log=LogSettings(format="json", rounds_every_s=0.0),
            attack=attack,
        )


def make_folders(population: LivePopulation, home: Path) -> list[Path]:
    """Make a folder for each peer, with its key."""
    folders = [home / name.removeprefix("peer-") for name in population.names]
    for folder, identity in zip(folders, population.identities, strict=True):
        folder.mkdir()
        create_key_file(folder / "identity.key", seal(identity.seed, identity.public_key, None))
    return folders


def _secret(seed: int, number: int) -> bytes:
    """Return a private key derived from the seed, so that the graph is reproducible. Such keys are not secret."""
    return hashlib.sha256(f"murmuration/emulation/1/{seed}/{number}".encode()).digest()
