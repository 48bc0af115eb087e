"""The facts about an app's strategy."""

import pytest


@pytest.mark.extra
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_strategy_without_source_code_counts_as_custom():
    from flwr.serverapp.strategy import FedAvg

    from peer.flower.host.support import AppStrategy

    strategy = type("Generated", (FedAvg,), {"__module__": __name__})()
    strategy.summary = print
    strategy.min_good_clients = None
    facts = AppStrategy(strategy).facts()
    assert (facts.is_custom, facts.min_nodes) == (True, 2)
