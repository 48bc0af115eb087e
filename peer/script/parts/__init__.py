"""The parts that a trainer has only with a training script."""
