"""The life cycle's core, and what an interpreter shows of its end."""

import itertools
import subprocess
import sys
from pathlib import Path

import pytest

from peer.script.lifecycle import Event, Lifecycle, Phase
from peer.train.client.outcome import ScriptEndRecord
from peer.train.client.script_runner import with_runner

PROGRAM = """
import atexit, ctypes, os, signal, sys, tempfile, threading, multiprocessing
from concurrent.futures import ThreadPoolExecutor
from peer.script.observer import interpreter

def after_last_line(code, error):
    print(code, ThreadPoolExecutor().submit(os.path.exists, temporary.name).result(), signals.take())

signals, temporary = interpreter.SignalWatch(), tempfile.TemporaryDirectory()
for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD, signal.SIGALRM):
    signal.signal(number, lambda *_: None)
child = multiprocessing.get_context("fork").Process(target=signal.raise_signal, args=[signal.SIGHUP])
child.start()
child.join()
atexit.register(os.write, 2, b"handler")
interpreter.after_last_line(after_last_line)
"""

OBSERVED = """
import atexit, multiprocessing, pickle, signal, sys, threading, neighbour

class Row:
    size: int

def describe(_=None):
    main, kind = sys.modules[__name__], type(pickle.loads(pickle.dumps(Row())))
    spec = __spec__ and (__spec__.name, __spec__.origin)
    print(sys.argv, sys.path, __name__, main.__file__, spec, __package__, kind, Row.__annotations__, flush=True)

if __name__ == "__main__":
    print(sys.flags, sys.warnoptions, sys.orig_argv, type(__builtins__), type(__loader__), __doc__, flush=True)
    atexit.register(lambda: print(Row.__module__, sys.argv, sys.modules["__main__"].Row is Row))
    describe()
    if "spawn" in sys.argv:
        child = multiprocessing.get_context("spawn").Process(target=describe, args=[Row()])
        child.start()
        child.join()
    threading.Thread(target=lambda: threading.main_thread().join() or print("late")).start()
    signal.signal(signal.SIGINT, signal.default_int_handler)
"""


def run(command):
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stdout, done.stderr, done.returncode


def script_with(text, tmp_path):
    (tmp_path / "train.py").write_text(text)
    return [sys.executable, str(tmp_path / "train.py")]


@pytest.mark.parametrize(
    ("line", "seen"),
    [
        ("", "0 True"),
        ("sys.exit()", "0 True"),
        ("sys.exit(3)", "3 True"),
        ("sys.exit(256)", "0 True"),
        ("raise SystemExit('no data')", "1 True"),
        ("1 / 0", "1 True"),
        ("ctypes.pythonapi.PyRun_SimpleString(b'1 / 0')", "0 True"),
        ("os.wait() if os.fork() else atexit.register(os._exit, 0)", "0 True"),
        ("signal.raise_signal(signal.SIGHUP)", "0 True SIGHUP"),
        ("signal.raise_signal(signal.SIGUSR1)", "0 True SIGUSR1"),
        ("signal.raise_signal(signal.SIGALRM)", "0 True"),
    ],
)
def test_the_runner_reports_the_code_before_python_ends(tmp_path, line, seen):
    printed, errors, code = run(with_runner(script_with(PROGRAM + line, tmp_path)))
    assert (printed.strip(), code, errors.count("handler")) == (seen, int(seen[0]), 1)


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("code/train.py spawn", ""),
        ("-O -W error -uXutf8 ./link.py -m 1", "assert False"),
        ("-P code/train.py", ""),
        ("-m parts.train spawn", ""),
        ("-u -m parts", "sys.exit(3)"),
        ("-m missing", ""),
        ("code/train.py", "sys.exit(3)"),
        ("code/train.py", "sys.exit('no data')"),
        ("code/train.py", "neighbour.fail()"),
        ("code/train.py", "sys.excepthook = lambda kind, *_: print(kind); neighbour.fail()"),
        ("code/train.py", "signal.raise_signal(signal.SIGINT)"),
        ("code/train.py", "1 +"),
    ],
)
def test_a_script_cannot_tell_the_runner_from_plain_python(tmp_path, monkeypatch, words, line):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "code").mkdir()
    (tmp_path / "code/train.py").write_text(f"{OBSERVED}    {line}\n")
    (tmp_path / "code/neighbour.py").write_text("def fail():\n    raise ValueError('no shard')\n")
    (tmp_path / "link.py").symlink_to("code/train.py")
    if words.split()[0] != "-O" and "-m" in words.split():
        (tmp_path / "parts").mkdir()
        for name in ("parts/train.py", "parts/__main__.py"):
            (tmp_path / name).symlink_to("../code/train.py")
        (tmp_path / "neighbour.py").touch()
    command = [sys.executable, *words.split()]
    assert with_runner(command) != command
    assert run(with_runner(command)) == run(command)


@pytest.mark.parametrize("words", ["python -m", "python -c train.py", "python no.py", "torchrun train.py"])
def test_other_commands_get_no_runner(tmp_path, monkeypatch, words):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    assert with_runner(words.split()) == words.split()


@pytest.mark.parametrize(
    ("line", "seen"), [("1 / 0", "division by zero"), ("ctypes.pythonapi.PyRun_SimpleString(b'1 / 0')", "None")]
)
def test_an_exit_handler_tells_an_uncaught_error_from_a_printed_one(tmp_path, line, seen):
    text = f"{PROGRAM}atexit.register(lambda: print(interpreter.uncaught_error()))\n{line}"
    assert run(script_with(text, tmp_path))[0].strip() == seen


def test_an_end_without_unwinding_runs_only_the_exit_handlers(tmp_path):
    text = f"{PROGRAM}print(temporary.name)\ntry: interpreter.end_without_unwinding()\nfinally: print('finally')"
    printed, errors, code = run(with_runner(script_with(text, tmp_path)))
    (folder,) = printed.split()
    assert (Path(folder).exists(), errors.count("handler"), code) == (False, 1, 0)


@pytest.mark.parametrize("call", ["main()", "thread = threading.Thread(target=main); thread.start(); thread.join()"])
def test_such_an_end_flushes_open_files_and_waits_for_no_thread(tmp_path, call):
    main = f"""
def main():
    log = open({str(tmp_path / "log")!r}, "w")
    log.write("line")
    pool = __import__("concurrent.futures").futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
    pool.submit(int).result()
    threading.Thread(target=threading.Event().wait).start()
    atexit.register(lambda: print(__import__("threading") is threading))
    interpreter.end_without_unwinding()
"""
    printed, errors, code = run(with_runner(script_with(PROGRAM + main + call, tmp_path)))
    assert (printed.strip(), errors, code, (tmp_path / "log").read_text()) == ("True", "handler", 0, "line")


@pytest.mark.parametrize("is_spawned", [False, True])
@pytest.mark.parametrize(("line", "has_returned"), [("pass", True), ("sys.exit(0)", False), ("1 / 0", False)])
def test_an_exit_handler_sees_whether_the_script_has_run_to_its_end(tmp_path, is_spawned, line, has_returned):
    text = f"""
import atexit, multiprocessing, sys
from peer.script.observer.interpreter import MainCall

def main():
    call = MainCall()
    atexit.register(lambda: print(call.has_returned()))
    {line}

if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process(target=main).start() if {is_spawned} else main()
"""
    assert run(script_with(text, tmp_path))[0].strip() == str(has_returned)


def test_a_worker_returns_the_scripts_classes_if_multiprocessing_was_imported_first(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import multiprocessing")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    text = "import sys\nprint(sys.modules['__mp_main__'] is sys.modules['__main__'])"
    assert run(with_runner(script_with(text, tmp_path)))[0].strip() == "True"


@pytest.mark.parametrize("first", [Event.SIGNAL_ENDS_LOOP, Event.STOP, Event.FAILS])
def test_nothing_finishes_an_interrupted_loop(first):
    for later in itertools.product(Event, repeat=3):
        life = Lifecycle(ScriptEndRecord())
        for event in (first, *later):
            life.note(event)
        assert Lifecycle(life.record(7, 0)).phase is Phase.LOOP


def test_a_loop_that_goes_on_for_epochs_has_ignored_its_signal():
    life = Lifecycle(ScriptEndRecord())
    life.note_signal("SIGHUP", steps=15, epoch_steps=10)
    assert [bool(life.interruption(steps)) for steps in (15, 20, 36)] == [True, True, False]


def test_skipped_epochs_do_not_age_a_signal():
    life = Lifecycle(ScriptEndRecord())
    life.note_signal("SIGTERM", 5, epoch_steps=10)
    assert life.interruption(106, missed=100)
    assert not life.interruption(106)
