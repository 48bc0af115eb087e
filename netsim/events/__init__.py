"""The events of a scenario's timeline, such as crashes and partitions.

Read `base.py` first. `builtin.py` has the built-in events, and `netsim.virtual.schedule` fires them.
"""

from netsim.events.base import TimelineEvent
from topology.registry import Registry

registry: Registry[TimelineEvent] = Registry(
    "event",
    "murmuration.events",
    {
        "area-blackout": "netsim.events.builtin:AreaBlackout",
        "begin-attack": "netsim.events.builtin:BeginAttack",
        "crash": "netsim.events.builtin:Crash",
        "data-loss": "netsim.events.builtin:DataLoss",
        "end-attack": "netsim.events.builtin:EndAttack",
        "freeze": "netsim.events.builtin:Freeze",
        "heal": "netsim.events.builtin:Heal",
        "hub-loss": "netsim.events.builtin:HubLoss",
        "join": "netsim.events.builtin:Join",
        "leave": "netsim.events.builtin:Leave",
        "link-loss": "netsim.events.builtin:LinkLoss",
        "partition": "netsim.events.builtin:Partition",
        "return": "netsim.events.builtin:Return",
        "slow-down": "netsim.events.builtin:SlowDown",
        "throttle": "netsim.events.builtin:Throttle",
    },
)
