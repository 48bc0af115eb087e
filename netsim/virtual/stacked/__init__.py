"""Local training of many peers at once. Each row of a matrix [B, D] is one peer's model.

Shapes: B rows, b rows of a chunk, D entries of a model.
"""
