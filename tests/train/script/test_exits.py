"""The life cycle's core, and what an interpreter shows of its end."""

import itertools
import subprocess
import sys

import pytest

from peer.script.lifecycle import Event, Lifecycle, Phase
from peer.train.client.outcome import ScriptEndRecord

PROGRAM = """
import atexit, os, signal, sys, tempfile, multiprocessing
from peer.script.observer.interpreter import SignalWatch, at_exit, with_exit_code

def main(code):
    at_exit(lambda: with_exit_code(lambda seen, _: print(seen, os.path.exists(temporary.name), signals.take())))
    return code

signals, temporary = SignalWatch(), tempfile.NamedTemporaryFile()
for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGCHLD, signal.SIGALRM):
    signal.signal(number, lambda *_: None)
child = multiprocessing.get_context("fork").Process(target=signal.raise_signal, args=[signal.SIGHUP])
child.start()
child.join()
atexit.register(os.write, 2, b"handler")
"""


@pytest.mark.parametrize(
    ("line", "seen"),
    [
        ("main(0)", "0 True"),
        ("sys.exit(main(None))", "0 True"),
        ("sys.exit(main(3))", "3 True"),
        ("raise SystemExit(main('no data'))", "1 True"),
        ("1 / main(0)", "1 True"),
        ("signal.raise_signal(main(signal.SIGHUP))", "0 True SIGHUP"),
        ("signal.raise_signal(main(signal.SIGUSR1))", "0 True SIGUSR1"),
        ("signal.raise_signal(main(signal.SIGALRM))", "0 True SIGALRM"),
        ("signal.alarm(main(99)); signal.raise_signal(signal.SIGALRM)", "0 True"),
    ],
)
def test_an_exit_handler_learns_the_code_without_any_effect(line, seen):
    done = subprocess.run([sys.executable, "-c", PROGRAM + line], capture_output=True, text=True, check=False)
    assert (done.stdout.strip(), done.returncode, done.stderr.count("handler")) == (seen, int(seen[0]), 1)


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
