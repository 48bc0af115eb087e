"""Graph families. Each peer computes the same neighbour graph from the members and the swarm's seed.

All randomness comes from the hashes in this module. A member's position depends only on its name, the seed and a salt,
so a join or a leave moves no other member. This keeps graphs stable under churn, as in consistent hashing
[Karger et al. 1997, Consistent Hashing and Random Trees]. Python's `hash()` is never used, because it differs between
processes. Hashed parts carry their type and length, so 1 and "1" are different names.
"""

from topology.families.base import Family
from topology.registry import Registry

__all__ = ["Family", "registry"]

registry: Registry[Family] = Registry(
    "graph family",
    "murmuration.families",
    {
        "barabasi-albert": "topology.families.random_graphs:BarabasiAlbert",
        "clustered": "topology.families.random_graphs:Clustered",
        "complete": "topology.families.regular:Complete",
        "erdos-renyi": "topology.families.random_graphs:ErdosRenyi",
        "exponential": "topology.families.regular:ExponentialGraph",
        "file": "topology.families.file:File",
        "geometric": "topology.families.random_graphs:Geometric",
        "hops": "topology.families.hops:Hops",
        "hypercube": "topology.families.regular:Hypercube",
        "regular": "topology.families.regular:Regular",
        "ring": "topology.families.regular:Ring",
        "star": "topology.families.regular:Star",
        "torus": "topology.families.regular:Torus",
        "watts-strogatz": "topology.families.random_graphs:WattsStrogatz",
    },
)
