"""DP-SGD for a training script, with the budget and the clipping of `peer.train.private`. Imports torch and Opacus.

    steps     the noisy gradient that the script's own optimizer gets; read it first
    loader    the secret batches
    trial     a first check of the model, on made-up inputs

`peer.script.observer.record_gradients` computes and checks the gradient of each record.
`peer.script.making_private` builds them, and `peer.script.privacy_guard` lets only their weights leave the site.
"""
