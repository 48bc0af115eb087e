"""Frames between daemon and trainer, and the descriptions of failures."""

import contextlib
import json
import struct
from pathlib import Path

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader

from peer.errors import TrainerError
from peer.train.client import protocol
from peer.train.client.protocol import FrameDecoder
from peer.train.client.requests import (
    CheckSnapshot,
    Mix,
    Mixed,
    SavedCheckpoint,
    Slot,
    SnapshotVerdict,
    SnapshotWritten,
    Train,
    TrainerOpened,
)
from peer.train.failures import describe_error, describe_exit, script_error
from tests.train.samples import digits, manifest_of
from tests.wording import mentions

OPENED = TrainerOpened(b"p" * 32, 4810, 19312, 163, 2, 22, "cpu", True, 0.5)
TRAINED = SnapshotWritten(Path("/a/snapshot"), b"h" * 32, 19312, 33, 0.25, 0.75)
MANIFEST = manifest_of(OPENED, TRAINED, 2)
ODD = Path("/a/\udcff b")  # a byte that is not UTF-8: file names are bytes

COMMANDS = [
    protocol.OpenTrainer(1, digits(ODD)),
    protocol.RunRequest(2, Train(7)),
    protocol.RunRequest(3, CheckSnapshot(ODD, MANIFEST)),
    protocol.RunRequest(4, Mix(7, 9, 4, (Slot(ODD, MANIFEST, 2), Slot(Path("/b"), MANIFEST, 0)))),
    protocol.Close(5),
]
RESULTS = [OPENED, TRAINED, SnapshotVerdict("not_finite"), Mixed(3, 2, 0.5, 0.1, SavedCheckpoint(3, "full"))]
REPORTS = [
    protocol.CommandProgress("training", 3, 11),
    protocol.WorkerNotice("snapshot_damaged", "x" * protocol.MAX_TEXT),
    protocol.CommandFailed(4, "no", True, "traceback"),
]


def through(frame: bytes, size: int) -> list[bytes]:
    frames = FrameDecoder()
    return [body for i in range(0, len(frame), size) for body in frames.feed(frame[i : i + size])]


@pytest.mark.parametrize("size", [1, 3, 1 << 20])
def test_commands_and_reports_come_through(size: int) -> None:
    sent = b"".join(map(protocol.encode_frame, COMMANDS))
    assert [protocol.decode_command(body) for body in through(sent, size)] == COMMANDS
    sent = b"".join(map(protocol.encode_frame, REPORTS))
    assert [protocol.decode_report(body) for body in through(sent, size)] == REPORTS


@pytest.mark.parametrize("result", RESULTS, ids=lambda result: type(result).__name__)
def test_results_come_through(result: msgspec.Struct) -> None:
    (body,) = through(protocol.encode_frame(protocol.CommandDone(1, protocol.encode_result(result))), 1 << 20)
    report = protocol.decode_report(body)
    assert isinstance(report, protocol.CommandDone)
    assert protocol.decode_result(report.result, type(result)) == result


def test_the_wrong_result_is_refused() -> None:
    with pytest.raises(TrainerError, match="invalid message"):
        protocol.decode_result(protocol.encode_result(SnapshotVerdict("")), TrainerOpened)


def test_too_long_a_frame_is_refused_on_both_sides() -> None:
    with pytest.raises(ValueError, match="allowed"):
        protocol.encode_frame(protocol.WorkerNotice("x", "y" * protocol.MAX_FRAME_BYTES))
    with pytest.raises(TrainerError, match="a frame of 4294967295 bytes"):
        list(FrameDecoder().feed(struct.pack(">I", 0xFFFFFFFF)))


@given(st.binary(max_size=200))
def test_nonsense_is_one_kind_of_error(body: bytes) -> None:
    for decode in (protocol.decode_command, protocol.decode_report):
        with contextlib.suppress(TrainerError):
            decode(body)


@pytest.mark.parametrize(
    ("code", "words"),
    [
        (0, "exited with code 0"),
        (-9, r"killed by signal 9 (SIGKILL; out of memory?)"),
        (-15, "killed by signal 15 (SIGTERM)"),
        (-60, "killed by signal 60"),
    ],
)
def test_ends_are_put_into_words(code: int, words: str) -> None:
    assert describe_exit(code) == words


def test_errors_are_put_into_words() -> None:
    out_of_memory = type("OutOfMemoryError", (RuntimeError,), {})
    assert mentions(describe_error(out_of_memory("tried to allocate 20 GiB\nmore")), "out of memory … 20 GiB")
    of_machine = RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried")
    assert mentions(describe_error(of_machine), "machine is out of memory … smaller")
    of_apple = RuntimeError("MPS backend out of memory (MPS allocated: 9 GB). Tried to allocate 256.00 MB on private")
    assert mentions(describe_error(of_apple), "GPU is out of memory … 256.00 MB … train.device")
    assert describe_error(TrainerError("a plain line")) == "a plain line"
    for module in ("torch", "peft"):
        assert f"pip install {module}" in describe_error(ModuleNotFoundError("", name=module))
    assert describe_error(ValueError()) == "ValueError: no message"


# One line for whatever fails in a team's code, with the line of theirs that led there.


LIBRARY = "/venv/lib/python3/site-packages"
RAISED_BY_A_SCRIPT = f"""\
epoch 1
Traceback (most recent call last):
  File "/home/ann/train.py", line 31, in <module>
    read("a.csv")
  File "/home/ann/tables.py", line 7, in read
    return pandas.read_csv(path)
           ^^^^^^^^^^^^^^^^^^^^^
  File "{LIBRARY}/pandas/io/parsers.py", line 1026, in read_csv
    return _read(path)
FileNotFoundError: [Errno 2] No such file or directory: 'a.csv'
"""
IN_CYTHON = RAISED_BY_A_SCRIPT.replace(
    "    return _read(path)\n",
    '    return _read(path)\n  File "pandas/_libs/parsers.pyx", line 838, in pandas._libs.read\n',
)
CHAINED = f"""\
{RAISED_BY_A_SCRIPT}
During handling of the above exception, another exception occurred:

Traceback (most recent call last):
  File "/home/ann/train.py", line 33, in <module>
    raise ValueError("no patients")
ValueError: no patients
"""
LAUNCHED = f"""\
{RAISED_BY_A_SCRIPT}
Traceback (most recent call last):
  File "{LIBRARY}/torch/distributed/run.py", line 901, in main
    run(args)
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
"""

KILLED = f"""\
[rank0]: Traceback (most recent call last):
[rank0]:   File "/home/ann/train.py", line 31, in <module>
[rank0]: RuntimeError: connection reset by peer
{LAUNCHED}
Root Cause (first observed failure):
  exitcode  : -9 (pid: 17)
  traceback : Signal 9 (SIGKILL) received by PID 17
"""

ENDS = [
    (1, KILLED, "train.py: Signal 9 (SIGKILL) received by PID 17"),
    (1, KILLED.partition("[rank0]: Run")[0] + "[rank0]: RuntimeError: no\n", "RuntimeError: no (train.py:31)"),
    (1, RAISED_BY_A_SCRIPT, "FileNotFoundError: [Errno 2] No such file or directory: 'a.csv' (tables.py:7 in read)"),
    (1, IN_CYTHON, "FileNotFoundError: [Errno 2] No such file or directory: 'a.csv' (tables.py:7 in read)"),
    (1, CHAINED, "ValueError: no patients (train.py:33)"),
    (1, LAUNCHED, "FileNotFoundError: [Errno 2] No such file or directory: 'a.csv' (tables.py:7 in read)"),
    (0, RAISED_BY_A_SCRIPT, "train.py ended and never called murmuration.join"),
    (2, "python: can't open file 'train.py'", "train.py exited with code 2: python: can't open file 'train.py'"),
    (-9, RAISED_BY_A_SCRIPT, "train.py killed by signal 9 (SIGKILL; out of memory?)"),
    (3, "", "train.py exited with code 3"),
]


@pytest.mark.parametrize(("code", "printed", "line"), ENDS)
def test_how_a_script_ended(code: int, printed: str, line: str) -> None:
    assert str(script_error(["python", "-u", "/home/ann/train.py", "--fast"], code, printed.splitlines())) == line


def caught(text: str) -> Exception:
    try:
        json.loads(text)
    except ValueError as error:
        return error
    raise AssertionError


def test_the_line_is_the_teams_and_not_that_of_a_library() -> None:
    line = describe_error(caught("{"))
    assert line.startswith("JSONDecodeError: Expecting property name")
    assert line.endswith(f"({Path(__file__).name}:{caught.__code__.co_firstlineno + 2} in caught)")


class Broken(torch.utils.data.Dataset[int]):
    def __len__(self) -> int:
        return 4

    def __getitem__(self, number: int) -> int:
        raise ValueError(f"row {number} is empty")


def test_what_fails_in_a_process_that_reads_data_is_told_as_if_it_had_failed_here() -> None:
    with pytest.raises(ValueError, match="Caught ValueError") as caught:
        list(DataLoader(Broken(), num_workers=1, multiprocessing_context="fork"))
    assert describe_error(caught.value).startswith("ValueError: row 0 is empty (test_protocol.py:")
