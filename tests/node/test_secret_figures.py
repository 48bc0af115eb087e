"""What a device tells all members of its model before a secret merge."""

from types import SimpleNamespace

import pytest

from peer.config.swarm_file import PrivacySettings
from peer.reporter import MemberReporter
from peer.train.client.requests import GradientHealth
from tests.control.a_status import a_status
from topology.registry import ComponentSpec


@pytest.mark.parametrize(("is_secret", "told"), [(False, 0.942), (True, None)])
def test_no_accuracy_leaves_a_device_whose_model_does_not(is_secret: bool, told: float | None) -> None:
    progress = SimpleNamespace(own_accuracy=None, mixed=None)
    protocol = ComponentSpec("rounds", {"group": True, "secret": True} if is_secret else {})
    reporter = MemberReporter(
        history=None,
        reporting=SimpleNamespace(status=a_status, is_apart=False, gradients=GradientHealth()),
        alone=SimpleNamespace(own=None, measured={}),
        parts=SimpleNamespace(node=SimpleNamespace(only_measures=False), content=SimpleNamespace(newest_public=None)),
        current=SimpleNamespace(
            learning=SimpleNamespace(progress=progress),
            swarm=SimpleNamespace(task=ComponentSpec("table"), protocol=protocol, privacy=PrivacySettings()),
        ),
    )
    facts = reporter.report()
    assert facts.accuracy == told
    assert (facts.loss is None) == is_secret
