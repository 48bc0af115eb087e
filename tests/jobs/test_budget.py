"""A job gets back the ε that it has not used, and only if the site can prove that."""

import itertools
import shutil

import pytest
from msgspec.structs import replace

from peer.config.swarm_file import PrivacySettings
from peer.errors import ConfigError
from peer.jobs.budget import BUDGET_FILE, JobBudget
from peer.store.privacy_ledger import LEDGER_FILE, NoisePlan, PrivacyLedger
from peer.store.record import write_record
from tests.jobs.examples import job_of

LIMIT = 3.0
PLAN = NoisePlan(count=100, count_epsilon=0.0123, sample_rate=0.1, noise_multiplier=2.0, max_steps=50)


class Site:
    def __init__(self, folder):
        self.folder, self.budget, self._times = folder, JobBudget(folder), itertools.count()
        self.budget.open()

    def start(self, job=None):
        job = job or job_of(privacy=PrivacySettings(epsilon=2.0), submitted_ms=next(self._times))
        self.budget.reserve(job, self.state_of(job))
        return job

    def state_of(self, job):
        return self.folder / job.id.hex()

    def stop(self, job):
        self.budget.note_stop(job, self.state_of(job))

    def end(self, job):
        """Return the ε that is left."""
        self.stop(job)
        self.budget.settle(job, self.state_of(job))
        return self.budget.left(LIMIT)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.parametrize(
    ("ledger", "left"), [(PrivacyLedger(), 3.0), (PrivacyLedger(PLAN), 2.9), (PrivacyLedger(PLAN, steps=1), 1.0)]
)
def test_a_job_pays_nothing_or_its_count_or_all(site, ledger, left):
    job = site.start()
    site.stop(job)
    assert site.budget.left(LIMIT) == 1.0, "it may resume"
    ledger.write(site.state_of(site.start(job)))
    assert site.end(job) == left


def test_a_start_without_an_orderly_end_releases_nothing(site):
    killed = site.start()
    site.budget.settle(killed, site.state_of(killed))
    assert site.end(site.start(killed)) == 1.0


def test_a_later_start_does_not_make_up_for_a_kill(site):
    assert site.end(site.start(site.start())) == 1.0


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_bytes(b"damaged")])
def test_a_lost_ledger_releases_nothing(site, damage):
    job = site.start()
    site.stop(job)
    damage(site.state_of(job) / LEDGER_FILE)
    assert site.end(site.start(job)) == 1.0


def test_a_restored_ledger_releases_nothing(site, tmp_path):
    job = site.start()
    shutil.copy(site.state_of(job) / LEDGER_FILE, tmp_path / "copy")
    PrivacyLedger(PLAN, steps=5).write(site.state_of(job))
    site.stop(job)
    shutil.copy(tmp_path / "copy", site.state_of(job) / LEDGER_FILE)
    assert site.end(site.start(job)) == 1.0


def test_a_job_that_began_under_0_11_0_releases_nothing(site):
    job = site.start()
    write_record(site.folder / BUDGET_FILE, replace(site.budget.accounts(), unproven_starts={}))
    assert site.end(site.start(job)) == 1.0


def test_a_released_job_reserves_again_if_it_starts_again(site):
    job = site.start()
    assert site.end(job) == 3.0
    site.start(job)
    assert site.budget.left(LIMIT) == 1.0


def test_the_operator_confirms_the_fourth_release(site):
    assert [site.end(site.start()) for _ in range(3)] == [3.0] * 3
    job = site.start()
    with pytest.raises(ConfigError, match="no unused ε"):
        site.budget.confirm(job, "fourth")
    assert site.end(job) == 1.0
    site.budget.confirm(job, "fourth")
    assert site.budget.left(LIMIT) == 3.0
    assert site.end(site.start()) == 1.0
