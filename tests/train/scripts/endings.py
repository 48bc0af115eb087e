"""A loop of twelve steps: `endings.py with|bare|thread ENDING`. Its first start may end at step 7, by ENDING."""

import atexit
import contextlib
import os
import signal
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist

import murmuration

style, ending = sys.argv[1:]
rank = os.environ.get("RANK", "0")
log = Path(f"steps-{rank}").open("a")  # noqa: SIM115  Python closes it at its end
atexit.register(os.system, f"echo ran >> handler-{rank}")
signals = []
signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))


def main():
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        atexit.register(dist.destroy_process_group)
    model = torch.nn.Linear(2, 1)
    torch.nn.init.zeros_(model.bias)
    swarm = murmuration.join(model, samples=160, evaluate=lambda model: model.bias.item())
    if style == "thread":
        threading.Thread(target=lambda: threading.main_thread().join() or train(model, swarm)).start()
    else:
        train(model, swarm)


def train(model, swarm):
    with swarm if style == "with" else contextlib.nullcontext():
        for step in range(swarm.steps, 12):
            if step == 7 and ending != "return" and not Path(f"handler-{rank}").exists():
                if ending != "SIGTERM":
                    raise {"exception": ValueError, "code": OSError}[ending]("no shard")
                os.kill(os.getpid(), signal.SIGTERM)
            if signals:
                break
            model.bias.data += 1
            log.write(f"{step}\n")
            swarm.step(1.0)


def guarded_main():
    try:
        main()
    except OSError:
        return 3
    return 0


if ending == "code":
    sys.exit(guarded_main())
main()
