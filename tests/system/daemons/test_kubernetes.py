"""The script of the Kubernetes manifest joins a real swarm, and answers its probe. No cluster takes part."""

import os
import socket
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest
import yaml

from tests.processes.devices import LISTEN, TICKET

pytestmark = [pytest.mark.processes, pytest.mark.slow]
MANIFEST = Path(__file__).parents[3] / "deploy" / "kubernetes.yaml"


def test_the_pod_joins_once_and_becomes_ready_after_each_start(devices, tmp_path):
    (container,) = next(yaml.safe_load_all(MANIFEST.read_text()))["spec"]["template"]["spec"]["containers"]
    probe = container["readinessProbe"]["httpGet"]
    (probed,) = (port["containerPort"] for port in container["ports"] if port["name"] == probe["port"])
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    script = container["args"][0].replace(f"0.0.0.0:{probed}", address).replace("/ip4/0.0.0.0/tcp/4001", LISTEN[1])

    def is_ready():
        with (
            suppress(OSError),
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{address}{probe['path']}"),
        ):
            return True
        return False

    devices.starts("founder", "swarm", "new", "founder", "--no-train", "--run", "-y", *LISTEN)
    (tmp_path / "volume").mkdir()
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    for ticket in (devices.printed("founder", TICKET), ""):
        with (devices.folder / "pod.log").open("ab") as log:
            pod = devices.processes["pod"] = subprocess.Popen(
                [*container["command"], script],
                cwd=tmp_path / "volume",
                env={**os.environ, "PATH": path, "TICKET": ticket, "JOIN": ""},
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        devices.until(is_ready)
        pod.terminate()
        assert pod.wait() == 0
