"""The commands that `emulate` names on a machine that refuses a backend."""

import os
import shlex
import shutil

import pytest

from netsim.containers import engine
from netsim.emulation.rehearsal import campaign
from netsim.namespaces import rootless, spaces
from peer.cli.main import exit_code_of
from tests.wording import mentions

SCRIPT = ["--sites", "a,b", "--", "python", "my train.py", "{site}"]


@pytest.fixture
def refused(capsys):
    """Return the commands in the error of `emulate`."""

    def commands(*arguments):
        assert exit_code_of(["emulate", *arguments]) == 2
        return [shlex.split(line) for line in capsys.readouterr().err.splitlines() if line.startswith("  ")]

    return commands


def test_ubuntu_gets_sudo_with_a_whole_path_and_its_switch(refused, monkeypatch, tmp_path):
    (tmp_path / "unshare").write_text("#!/bin/sh\nexit 1\n")
    (tmp_path / "unshare").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(rootless, "is_needed", lambda: True)
    as_root, switch, plain = refused("disasters", *SCRIPT)
    assert as_root[0] == "sudo"
    assert shutil.which(as_root[1], path="/nowhere")
    assert as_root[as_root.index("emulate") + 1 :] == ["disasters", *SCRIPT]
    assert switch == ["sudo", "sysctl", "kernel.apparmor_restrict_unprivileged_userns=0"]
    assert mentions(shlex.join(plain), "--in processes --set variant=kill")


@pytest.mark.parametrize(
    ("options", "variant"),
    [([], "kill"), (["--set", "variant=halves", "--in", "compose"], "kill"), (["--set", "variant=late"], "late")],
)
def test_another_system_gets_a_rehearsal_that_it_can_run(refused, monkeypatch, options, variant):
    monkeypatch.setattr(rootless, "is_needed", lambda: False)
    for backend in (spaces, engine):
        monkeypatch.setattr(backend, "why_not", lambda: "it needs Linux")
    started = []
    monkeypatch.setattr(campaign, "rehearse_all", lambda plans, world, *_: started.append((plans[-1], world)))
    (command,) = refused("disasters", *options, *SCRIPT)
    assert exit_code_of(command[1:]) == 0
    ((plan, world),) = started
    assert (plan.variant, plan.sites, plan.script, world) == (variant, ("a", "b"), tuple(SCRIPT[3:]), "processes")
    simulation = refused("demo", "--in", "namespaces", "--set", "peers.count=8")
    assert simulation == [["murmuration", "sim", "demo", "--set", "peers.count=8"]]
