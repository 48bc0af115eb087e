from pathlib import Path

import pytest

from peer.cli.job.site import Site


@pytest.fixture
def north(says):
    """A site of jobs whose daemon does not run."""
    says("swarm", "new", "north", "--jobs", "--listen", "/ip4/127.0.0.1/tcp/0", "-y")
    site = Site(Path("north"))
    site.folders.known.mkdir(parents=True)
    return site
