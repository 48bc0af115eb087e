"""Differential privacy for each record of a training script, by DP-SGD. Imports torch.

    making    `murmuration.make_private`: it checks the script's objects and opens the budget; read it first
    loader    the secret batches
    steps     the noisy gradient that the script's own optimizer gets
    guard     rejects weights that anything but those steps has changed, before they leave the site

Only `making` and `steps` import Opacus. The budget and the clipping are those of `peer.train.private`.
"""
