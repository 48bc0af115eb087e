"""Detects a user's module that hides one of Murmuration's top-level packages. It imports none of them."""

import importlib.util
from pathlib import Path

FOR_TRAINING = ("peer", "aggregation", "topology")
FOR_SIMULATION = (*FOR_TRAINING, "netsim")


def check_packages(names: tuple[str, ...]) -> None:
    """Raise `ImportError` if Python would import another file for one of these packages."""
    hiding = [str(path) for name in names if (path := _other_file(name)) is not None]
    if hiding:
        raise ImportError(
            f"Murmuration has packages called {', '.join(names)}, and your files hide them. "
            f"Rename {' and '.join(hiding)}, and change your imports to the new name"
        )


def _other_file(name: str) -> Path | None:
    """Return the file or folder that `import name` finds, or None if that is ours."""
    spec = importlib.util.find_spec(name)
    if spec is None or spec.origin is None:
        return None
    found = Path(spec.origin)
    if spec.submodule_search_locations is not None:
        found = found.parent
    ours = Path(__file__).parent.parent / name
    return None if found.resolve() == ours.resolve() else found
