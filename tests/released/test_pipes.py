"""Scripts read the tables that commands print to a pipe. Their layout is that of 0.4.0."""

import re
from pathlib import Path

from peer.config.swarm_file import MethodSettings
from peer.status.members import PeerList, PeerRow
from tests.cli.conftest import Says, says
from tests.cli.model.test_content import device
from tests.cli.model.test_versions import site_of
from tests.cli.test_kv import with_daemon
from tests.cli.trained_device import make_device, trained
from topology.registry import ComponentSpec

__all__ = ["device", "says"]


def cells(line: str) -> str:
    return re.sub(" {2,}", "|", line.strip())


async def test_peers_has_its_columns_in_order(device: Path, says: Says) -> None:
    row = PeerRow(peer="12D3KooWA4Xop1Ja", name="ada", state="here", since_s=0.0, round=7, samples=120)
    printed = []
    await with_daemon(device, lambda: printed.append(says("peers", str(device))), PeerList(peers=(row,)))
    heading, line, *_ = map(cells, printed[0].splitlines())
    assert heading == "peer|name|state|since|path|round|accuracy|loss|worth|samples|due|weight|can|address"
    assert [line.split("|")[place] for place in (1, 2, 5, 9)] == ["ada", "here", "7", "120"]


def test_models_lists_versions_and_then_files(says: Says) -> None:
    site_of().add_version()
    versions, _, gap, files, *_ = map(cells, says("models", "north").splitlines())
    assert (versions, gap) == ("version|made|round|members|hash|result", "")
    assert files == "cid|kind|name|round|author|size|tensors|providers|pinned"


def test_predict_has_each_class_only_in_swarms_since_0_4_0(says: Says) -> None:
    data = Path("rows.csv").absolute()
    data.write_text("age,ill\n" + "40,yes\n50,no\n" * 20)
    task = ComponentSpec("table", {"target": "ill", "classes": ["no", "yes"], "numbers": ["age"]})
    for weights, heading in (("off", "label,share"), ("rows", "label,share,share no,share yes")):
        trained(make_device(Path(weights), task, data=data, method=MethodSettings(site_weights=weights)))
        assert says("predict", weights, "rows.csv").splitlines()[0] == heading
