"""Finds out which conventions a team's model follows, by trying it on a few samples. Imports torch.

Read `recognition.py` first.

These are the conventions:

- Samples are the first dimension of a batch. Batches with time first, or with joined graphs, are recognised. The model
  gets them whole, so they cannot have `train.micro_batch`.
- The samples of a batch do not affect each other's outputs. Otherwise a large test set is not computed in pieces.
- The model returns one tensor with a row for each sample. Otherwise the task needs `predict(model, batch)`, and the
  default metric is exp(-loss).
- Labels start at 0, and a negative label marks an unlabelled sample. Labels from 1, and an ignored label such as 255,
  work if `loss` passes them to one of torch's classification losses.
- Labels have an integer type. With floating-point labels, the default metric is not accuracy, and `predict` prints
  a class only for the samples of `inputs(path)`.
- A larger `metric` is better, and `loss` is a mean over the batch.
"""
