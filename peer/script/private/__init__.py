"""DP-SGD for a training script, with the budget and the clipping of `peer.train.private`. Imports torch and Opacus.

    steps     the noisy gradient that the script's own optimizer gets; read it first
    loader    the secret batches
    records   the gradient of each record, and the checks that it has no part of another one
    trial     one of these checks on made-up inputs

`peer.script.making_private` builds them, and `peer.script.privacy_guard` lets only their weights leave the site.
"""
