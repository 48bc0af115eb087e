"""The errors of `topology` and of the plug-in registry."""


class TopologyError(Exception):
    """The base of all errors that this package raises on purpose."""


class GraphError(TopologyError):
    """The edges do not form a simple graph, or a requested node is not in it."""


class MissingSolverError(TopologyError):
    """The solver of convex programs, an optional dependency, is not installed."""


class UnsolvedError(TopologyError):
    """A solver or an iteration stopped before it reached the promised accuracy."""


class ComponentError(TopologyError, ValueError):
    """A component's name or settings are wrong. It is a `ValueError`, so that msgspec adds the path when nested."""


class UnknownComponentError(ComponentError):
    """Nothing is registered under this name."""


class BadParameterError(ComponentError):
    """A parameter is unknown, missing, of the wrong type or out of range."""


class UnknownParameterError(BadParameterError):
    """The component has no parameter of this name."""


class DuplicateComponentError(ComponentError):
    """Two components claim the same name."""


class BrokenComponentError(ComponentError):
    """A registered component cannot be imported, or has no usable `Config`."""
