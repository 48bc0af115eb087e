"""Differential privacy for each record or person (`privacy.epsilon`), by DP-SGD. Imports torch and Opacus.

    oracle      the only reader of the training set; read it first
    gradients   the clipped gradients of records
    budget      the noise that ε allows, and the steps that are left

Two data sets are neighbours if one has one more record, or all records of one more person. The rest of the device sees
only noisy gradients and one noisy count. So mixing, versions, rollback, reports and exports need no privacy of their
own.

Source: [Abadi et al. 2016, Deep Learning with Differential Privacy].
"""
