"""Chooses the threads that mix while a script's loop stands still. Imports torch."""

import os

import torch
from torch import Tensor

from aggregation.vector_pool import LARGE_BYTES
from peer.train.client.script_socket import ALL_CORES_VARIABLE

MAX_THREADS = 16  # the passes wait for main memory, so more would only take longer to start


def threads_to_mix(setting: int, x: Tensor) -> int:
    """Return the threads for the model `x`, or 0 for those of the script. `setting` is `train.threads`.

    torchrun gives each rank one thread, unless the site has chosen a number. But the other ranks only wait for the mix.
    """
    if x.nbytes < LARGE_BYTES:
        return 0
    allowed = torch.get_num_threads()
    if (ranks := os.environ.get("LOCAL_WORLD_SIZE", "")).isdecimal():
        allowed = MAX_THREADS if ALL_CORES_VARIABLE in os.environ else allowed * int(ranks)
        allowed = min(allowed, MAX_THREADS, os.process_cpu_count() or 1)
    return max(setting, allowed)
