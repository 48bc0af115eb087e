"""Real daemons that are told no address at all find each other in a LAN, and those of another LAN do not hear them."""

from pathlib import Path

import pytest

from netsim.namespaces.daemons import LabSwarm, pair_swarm
from netsim.namespaces.lab import lab
from netsim.namespaces.plan import HostPlan, Plan, RouterPlan
from peer.config.net_settings import NetSettings
from tests.system.namespaces.conftest import skip_without_lab
from tests.waiting import OTHERS_GUARD_S as GUARD_S

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("forked_commands")]

HOME = Plan(
    name="home",
    routers=(RouterPlan(name="home"), RouterPlan(name="cafe")),
    hosts=(
        HostPlan(name="desk", behind="home"),
        HostPlan(name="phone", behind="home"),
        HostPlan(name="guest", behind="cafe"),
    ),
)


def test_devices_in_one_lan_find_each_other_without_any_address(tmp_path: Path) -> None:
    skip_without_lab()
    with lab(HOME) as network, LabSwarm(network, tmp_path, pair_swarm(), net=NetSettings(profile="local")) as swarm:
        daemons = {host: swarm.add(host, trains=False) for host in ("desk", "phone", "guest")}
        for daemon in daemons.values():
            daemon.start()
        swarm.wait_for(lambda: all(map(swarm.answers, daemons.values())), "all are up", GUARD_S)
        at_home = [daemons["desk"], daemons["phone"]]

        def have_met() -> bool:
            found = [daemon.status() for daemon in at_home]
            return all(status is not None and status.num_links == 1 for status in found)

        swarm.wait_for(have_met, "the devices at home are linked", GUARD_S)
        found = [daemon.status() for daemon in at_home]
        assert sum(status.discovery["mdns"].num_linked for status in found if status is not None) >= 1
        guest = daemons["guest"].status()
        assert guest is not None
        assert guest.num_members == 1
        for daemon in daemons.values():
            assert "Traceback" not in daemon.log_path.read_text()
