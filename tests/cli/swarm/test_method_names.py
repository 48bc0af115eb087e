"""`--method` accepts each method of the README by its option and by its name."""

import re
from pathlib import Path

from peer.config.reading import read_swarm_file
from tests.cli.conftest import Says
from tests.manual import ROOT, text_of


def test_name_in_the_readme_gives_the_recipe_of_its_option(says: Says) -> None:
    rows = re.findall(r"^- \*\*(.+?)\*\* \(`(.+?)`\)", text_of("README.md"), re.MULTILINE)
    assert len(rows) == 5
    data = str(ROOT / "examples/heart/zurich.csv")
    for name, option in rows:
        says("swarm", "new", option, "--method", name, "--data", data, "--no-train", "-y")
        assert read_swarm_file(Path(option, "swarm.toml")).recipe == option
        assert says("methods", name) == says("methods", option)
