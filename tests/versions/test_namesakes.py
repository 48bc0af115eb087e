"""A site that joins again under its name has an earlier device, which a founder retires."""

import dataclasses

import pytest

from peer.status.notices import Notices
from peer.versions.namesakes import note_namesakes
from tests.core.versions.test_planning import posting, survey_of, with_version
from tests.wording import mentions


def rejoined(name="B", online="AC"):
    """Return a survey in which A and B have made a version, and C has joined with `name`."""
    survey = posting(with_version(survey_of({"A": "flat", "B": "flat"})), "C", name=name)
    return dataclasses.replace(survey, online=frozenset(online))


@pytest.mark.parametrize("has_expired", [False, True])
def test_the_earlier_device_is_named_until_its_ban(has_expired):
    survey, notices = rejoined(), Notices()
    if has_expired:
        survey = dataclasses.replace(survey, posts={peer: survey.posts[peer] for peer in "AC"})
    note_namesakes(notices, survey)
    (notice,) = notices.all()
    assert mentions(notice.do, "founder … swarm ban --keep-model B`")
    note_namesakes(notices, dataclasses.replace(survey, gone=frozenset("B")))
    assert not notices.all()


@pytest.mark.parametrize(("name", "online"), [("C", "AC"), ("B", "ABC"), ("B", "A")])
def test_other_members_are_not_named(name, online):
    note_namesakes(notices := Notices(), rejoined(name, online))
    assert not notices.all()
