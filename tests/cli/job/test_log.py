"""`job log` prints a script's output as plain text."""

import json

from peer.cli.job.log import OutputReader


def logged(text):
    return json.dumps({"event": "trainer_output", "line": text}) + "\n"


def test_each_line_comes_once_although_the_log_rotates(tmp_path):
    path = tmp_path / "log"
    reader = OutputReader(path)
    assert not list(reader.new_lines())
    path.write_text(logged("\x1b[31mone") + '{"event": "round"}\n{"torn\n' + logged("two")[:9])
    assert list(reader.new_lines()) == ["one"]
    with path.open("a") as file:
        file.write(logged("two")[9:])
    path.rename(tmp_path / "log.1")
    path.write_text(logged("three"))
    assert list(reader.new_lines()) == ["two", "three"]
    assert not list(reader.new_lines())
