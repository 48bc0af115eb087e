import peer.net  # noqa: F401  before any test or its program imports libp2p, so that they get our copy
