"""The gallery's scripts. Each has `network(width)`, a function that scores a model, and `train(site)`."""
