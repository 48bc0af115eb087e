"""Learning methods and their components: local steps, mixing rules, codecs and more. Nothing here does I/O.

Every component works on a batch of nodes. The daemon passes one node, and the simulator passes many. `method.py` shows
the order in which components run, and `catalogue.py` lists all kinds.
"""

from typing import Any

from topology.parameters import Parameters


class Component:
    """Optional base of a component that stores its `Config`. A subclass with parameters defines its own `Config`."""

    class Config(Parameters, frozen=True):
        """No parameters."""

    config: Any

    def __init__(self, config: Any) -> None:
        self.config = config
