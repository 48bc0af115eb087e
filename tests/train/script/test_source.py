"""Which loops begin at `swarm.steps`. The swarm is at step 25, and an epoch has 10 steps."""

import runpy
from types import SimpleNamespace

import pytest

from peer.core.run.position import Position
from peer.script.position.place import Guidance
from peer.script.session import ScriptSession
from peer.script.state import LoopState

LOOPS = {
    25: [
        "for step in range(swarm.steps, 50): pass",
        "print(swarm.steps)\nfor _ in zip(range(50 - swarm.steps), loader): pass",
        "step = swarm.steps\nwhile step < 50: step += len(loader)",
        "step = swarm.steps\nwhile True:\n  step += len(loader)\n  if step >= 50: break",
        "first, skipped = divmod(swarm.steps, 10)\nfor epoch in range(first, 5): pass",
        "first, skipped = swarm.steps // 10, swarm.steps % 10\nfor epoch in range(first, 5): pass",
    ],
    20: [
        "for epoch in range(swarm.steps // len(loader) + 1, 6): print(swarm.steps % 10)",
        "def train(first):\n  for epoch in range(first, 5): pass\nif loader:\n  train(swarm.steps // len(loader))",
        "first = swarm.steps // 10 if loader else 0\nfor epoch in range(first, 5): pass",
        "first = int(swarm.steps / 10)\nfor epoch in range(5):\n  if epoch < first: continue\n  print(epoch)",
    ],
    0: [
        "print(swarm.steps // len(loader))\nfor epoch in range(5): pass",
        "print(swarm.steps)\nfor step in range(args.steps, 50): pass",
        "for step in range(swarm.steps, swarm.steps + 50): pass",
        "for step in range(swarm.steps): pass",
        "for epoch in range(5):\n  for step in range(swarm.steps, 50): pass",
        "print(swarm.steps)\nfirst = 0\nif not loader:\n  first = swarm.steps\nfor step in range(first, 50): pass",
        "print(swarm.steps)\nfor step in range(0 if loader else swarm.steps, 50): pass",
        "step = swarm.steps\nstep = 0\nwhile step < 50: step += len(loader)",
        "step = swarm.steps\nfor epoch in range(5):\n  if step > 1000: break",
    ],
}


@pytest.mark.parametrize(("source", "steps"), [(source, steps) for steps in LOOPS for source in LOOPS[steps]])
def test_only_a_loop_that_begins_at_the_steps_jumps(tmp_path, source, steps):
    state = LoopState()
    state.cursor.guidance = Guidance(Position(steps=25.0, pass_steps=10, epoch_steps=10), pass_steps=10)
    (tmp_path / "train.py").write_text(source)
    given = {"swarm": ScriptSession(state), "loader": range(10), "args": SimpleNamespace(steps=3)}
    runpy.run_path(str(tmp_path / "train.py"), given)
    assert state.steps == steps
