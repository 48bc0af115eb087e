"""The Dockerfile builds without BuildKit, on a base with a shell and with stand-ins for Python and pip."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.processes
ROOT = Path(__file__).parents[3]
STAND_INS = {
    "python3": 'mkdir -p "$3/bin"; cp /bin/note "$3/bin/pip"; cp /bin/note "$3/bin/python"',
    "note": 'echo "$* index=$PIP_NO_INDEX" /wheels/* >> /opt/murmuration/calls',
    "useradd": "echo murmuration:x:1000:1000::/:/bin/sh >> /etc/passwd",
    **dict.fromkeys(("install", "ip", "nft"), ""),
}


def output(*command, **options):
    done = subprocess.run(command, capture_output=True, check=False, **options)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()[-2000:]
    return done.stdout


def import_base(folder):
    for name in ("bin", "etc"):
        (folder / name).mkdir()
    for name in ("sh", "mkdir", "cp", "cat"):
        program = shutil.copy(shutil.which(name), folder / "bin" / name)
        for library in re.findall(r"/(\S+) \(", output("ldd", program).decode()):
            (folder / library).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(f"/{library}", folder / library)
    for name, script in STAND_INS.items():
        (folder / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / "bin" / name).chmod(0o755)
    output("docker", "import", "--change", "ENV PATH=/bin", "-", "base", input=output("tar", "-cC", folder, "."))


@pytest.mark.slow
@pytest.mark.usefixtures("docker")
def test_both_images_build_without_buildkit_and_only_one_installs_torch(tmp_path):
    import_base(tmp_path)
    build = ["docker", "build", "--build-arg=BASE=base", "--build-arg=PIP_NO_INDEX=1", "--network=none", ROOT]
    for target in ("relay", "trainer"):
        log = output(*build, "--target", target, "--tag", target, env=os.environ | {"DOCKER_BUILDKIT": "0"})
        calls = output("docker", "run", "--network=none", "--entrypoint=cat", target, "/opt/murmuration/calls")
        assert (b"pytorch.org" in log, b"install.py tables" in calls) == (target == "trainer",) * 2
        assert all(b"index=1 /wheels/LICENSE" in line for line in calls.splitlines())
