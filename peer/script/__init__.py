"""Makes a team's training script the trainer of a device.

    lifecycle          the phases of the process, as a core without I/O
    answering, leader  its shell, for the loop and for the end of the process
    observer/          all hooks and searches: optimizers, batches, loaders, the loop's start, signals and the end
    plan               a pure function from the settings and these facts to the features of a round
    position/, state   the place in the loop, the schedulers, loaders and frozen layers there, and their saved state
    pooling/           `all_gather` and its helpers, which reach `peer/pooling/` in the daemon by a second socket
    private/           `make_private`: secret batches and noisy gradients; `privacy_guard` checks their weights
    stand_in           mixes from the checkpoint when the script's process has ended

Read `lifecycle.py` and `answering.py` first.
"""
