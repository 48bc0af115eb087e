"""Figures that judge a model: `histograms` for unequal classes, and `alone` for what a site would reach by itself."""
