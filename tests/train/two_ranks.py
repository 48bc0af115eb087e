"""Starts the two ranks of a test's script as `torchrun` does, but by forking. They meet at the file `MEETING`."""

import os
import signal

import torch
import torch.distributed as dist


def launch(train):
    """Call `train(rank)` in both ranks. With the variable `RANK`, another launcher has started only this one."""
    if "RANK" in os.environ:
        _run(train, int(os.environ["RANK"]))
    ranks = {_start(train, 0), _start(train, 1)}
    first, status = os.wait()
    if status:  # the others end, and with them the launcher
        for rank in ranks - {first}:
            os.kill(rank, signal.SIGTERM)
        raise SystemExit(f"Root Cause (first observed failure):\n[0]:\n  traceback : Signal {status} received")
    os.wait()


def _start(train, rank):
    child = os.fork()
    if not child:
        os.setsid()
        torch.set_num_threads(1)  # renews torch's pool after the fork; autograd's threads would race to do that
        os.environ |= {"RANK": str(rank), "WORLD_SIZE": "2"}
        _run(train, rank)
    return child


def _run(train, rank):
    dist.init_process_group("gloo", init_method=f"file://{os.environ['MEETING']}", rank=rank, world_size=2)
    train(rank)
    raise SystemExit
