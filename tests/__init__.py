import peer.net  # noqa: F401  before any test or its program imports libp2p, which would need coincurve otherwise
