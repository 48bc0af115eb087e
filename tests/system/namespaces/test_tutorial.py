"""A reader types the commands of the network's tutorial, and gets the output that it shows."""

import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from string import Template

import pytest

from peer.cli.main import exit_code_of
from tests.manual import text_of
from tests.processes.devices import COMMAND
from tests.system.namespaces.conftest import skip_without_lab
from tests.waiting import OTHERS_GUARD_S

pytestmark = pytest.mark.processes

STEP = re.compile(r"```sh\n([^`]*)```\n(?:[^`]*```text\n([^`]*)```)?")  # commands, and the output that follows them
LAB = """
import runpy, signal
signal.signal(signal.SIGTERM, signal.default_int_handler)  # a background job ignores Ctrl-C
runpy.run_module("netsim.namespaces", run_name="__main__")
"""


def shows(output, shown):
    """Return whether the words of each shown line are in one line of the output. Host names may differ."""
    patterns = (".*".join(map(re.escape, line.replace("@vm", "@").split())) for line in shown.splitlines())
    return all(re.search(pattern, output) for pattern in patterns)


class Reader:
    """Short commands run in this process, which saves their start."""

    def __init__(self, devices, capsys):
        self.devices, self.capsys, self.variables = devices, capsys, {}

    def types(self, line, shown):
        line = Template(line).safe_substitute(self.variables)
        if assignment := re.fullmatch(r"(\w+)=\$\(murmuration (.*)\)", line):
            self.variables[assignment[1]] = self.runs(assignment[2].split()).out.strip()
            return
        match shlex.split(line):
            case ["python", "-m", "netsim.namespaces", *words]:
                self.starts("lab", [sys.executable, "-c", LAB, *words])
                self.variables["LAB"] = self.devices.printed("lab", r"LAB=(\S+)\n")
            case ["ip", "netns", "exec", space, "murmuration", *words, ">", log, "2>&1", "&"]:
                self.starts(Path(log).stem, ["ip", "netns", "exec", space, *COMMAND, *words])
            case ["until", *_]:
                command = ["sh", "-c", f"{line}; echo $TICKET"]
                self.variables["TICKET"] = subprocess.check_output(command, text=True, timeout=OTHERS_GUARD_S).strip()
            case ["murmuration", "kv", "set", *words]:
                assert exit_code_of(["kv", "set", *words]) == 0
            case ["murmuration", *words]:
                self.devices.until(lambda: shows("".join(self.runs(words)), shown))
            case _:
                subprocess.run(["sh", "-c", line], check=True)

    def runs(self, words):
        self.capsys.readouterr()
        exit_code_of(words)
        return self.capsys.readouterr()

    def starts(self, name, command):
        with Path(f"{name}.log").open("wb") as log:
            self.devices.processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )


@pytest.mark.slow
def test_three_homes_connect_share_a_file_and_merge_their_writes(devices, capsys, monkeypatch):
    skip_without_lab()
    monkeypatch.chdir(devices.folder)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    page = text_of("docs/start/tutorial-network.md")
    steps = STEP.findall(page)
    assert sum(bool(shown) for _, shown in steps) == page.count("```text")
    reader = Reader(devices, capsys)
    try:
        for commands, shown in steps:
            for line in commands.splitlines():
                reader.types(line, shown)
    finally:
        devices.processes["lab"].send_signal(signal.SIGTERM)
        for process in devices.processes.values():
            process.wait(OTHERS_GUARD_S)
    assert Path("copy.txt").read_text() == Path("note.txt").read_text()
    assert reader.variables["LAB"] not in subprocess.check_output(["ip", "netns"], text=True)
