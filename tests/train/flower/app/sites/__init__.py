"""A Flower app that fits a line. The variable VARIANT chooses its API and its parts."""
