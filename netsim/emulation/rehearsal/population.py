"""The sites of a rehearsal as real devices, with keys and settings files."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from netsim.containers.compose_file import SiteScript
from netsim.demo.script import command_of, named_paths
from netsim.emulation.population import WIRING, LivePopulation
from netsim.emulation.rehearsal.plans import RunPlan
from netsim.experiments.cores import usable_cores
from netsim.local_swarm import admit_all
from netsim.scenario.mixing_matrix import filled_weights
from netsim.scenario.reading import graph_file
from netsim.virtual.population import distribution
from peer.config.net_settings import PROFILES, NetSettings
from peer.config.peer_file import IdentitySettings, LogSettings, PeerFile, SwarmSettings, TrainSettings, store_for
from peer.config.swarm_file import SwarmFile
from peer.config.template import swarm_toml

_LOCAL = PROFILES["local"]
QUICK_TO_NOTICE = NetSettings(
    keepalive_s=_LOCAL.keepalive_s, dial_backoff_s=_LOCAL.dial_backoff_s, dial_backoff_max_s=_LOCAL.dial_backoff_max_s
)
"""Real devices take minutes to notice a cut and its end. Their other time limits stay, for large models."""


class ScriptPopulation(LivePopulation):
    """The sites of one run. The first one is the founder."""

    def __init__(self, plan: RunPlan) -> None:
        super().__init__(plan.scenario, plan.seed)
        self.sites = plan.sites
        self._plan = plan
        self._fastest = max(self.roles.speed)

    def slowdown_of(self, peer: int) -> float:
        """Return how many times as long as the fastest site's a step of this site takes."""
        return self._fastest / self.roles.speed[peer]

    def script_of(self, peer: int) -> SiteScript:
        here, site = Path.cwd(), self.sites[peer]
        named = (path.resolve() for path in named_paths(self._plan.script, [site]) if path.exists())
        threads = max(1, usable_cores() // len(self.sites))  # each script would take all cores
        return SiteScript(
            command_of(self._plan.script, site),
            here,
            tuple(path for path in named if not path.is_relative_to(here)),
            {"OMP_NUM_THREADS": str(threads)},
        )

    def swarm_file(self, num_first: int) -> SwarmFile:
        plan = self._plan.swarm_plan(num_first)
        weights = filled_weights(self.scenario.method.weights, graph_file(self.scenario), list(self.index_of))
        swarm = replace(plan.swarm, seed=self.seed, method=replace(plan.swarm.method, weights=weights))
        return dataclasses.replace(plan, swarm=swarm).founded_by(self.identities[0].peer_id, self._plan.request).swarm

    def peer_file(self, peer: int, bootstrap: tuple[str, ...], net: NetSettings) -> PeerFile:
        return PeerFile(
            identity=IdentitySettings(name=self.sites[peer]),
            swarm=SwarmSettings(bootstrap=bootstrap),
            net=replace(QUICK_TO_NOTICE, listen=net.listen, max_links=self.max_links, wiring=Path(WIRING)),
            train=TrainSettings(step_s=distribution(self.scenario.world.step_s).mean / self._fastest),
            store=store_for(self.scenario.limits.model_max_bytes),
            log=LogSettings(format="json", rounds_every_s=0.0),
        )

    def fill(self, folders: Sequence[Path], num_first: int) -> None:
        """Write each site's swarm file and membership card. `num_first` sites begin together."""
        swarm = self.swarm_file(num_first)
        for folder in folders:
            (folder / "swarm.toml").write_text(swarm_toml(swarm))
        admit_all(swarm, folders)
