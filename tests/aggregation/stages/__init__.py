from aggregation.features import Feature, Features


def features(squares_every=0, **values):
    """Return features with these values in effect."""
    on = {name: Feature(name, value) for name, value in {"squares": squares_every, **values}.items()}
    return Features(squares_every=squares_every, keeps_best="running_mean" in values, **on)
