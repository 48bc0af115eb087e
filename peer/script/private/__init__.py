"""DP-SGD for a training script, with the budget and the clipping of `peer.train.private`. Imports torch and Opacus.

    steps     the noisy gradient that the script's own optimizer gets; read it first
    loader    the secret batches
    trial     a first check of the model, on made-up inputs

`peer.script.observer.record_gradients` computes and checks the gradient of each record.
`peer.script.making_private` builds them, and `peer.script.privacy_guard` lets only their weights leave the site.

A site counts its records once, with noise, for 5 % of ε. The loader's length, the sample rate and the site's weight
follow that count. Each step is written into the ledger before it runs. So steps that a crash undoes stay paid, and the
loop ends that much earlier. A script that changes after its first step keeps the first plan, and gets the steps that
are left. Sites have no budget to repeat epochs for a site that was offline.

A record whose gradient is not finite counts as zero. If a script changes its weights after its last step, its
unfinished round is dropped.
"""
