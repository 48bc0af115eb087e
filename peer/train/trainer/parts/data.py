"""Answers the requests about a device's data: it reloads the samples, hashes them and counts labels. Imports torch."""

import gc

from peer.system.file_changes import stamps_of, version_of
from peer.train.client.data_requests import CountLabels, DataDigest, DigestData, LabelCounts, Reload, Reloaded
from peer.train.client.requests import Handlers
from peer.train.data.digest import digest_of_files, digest_of_rows, digest_of_sets
from peer.train.failures import describe_error
from peer.train.oracles.local import LocalOracle
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer


class DataRequests(Part):
    """The requests in `peer.train.client.data_requests`."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._learner = trainer.learner

    def handlers(self) -> Handlers:
        return {
            Reload: self._reload,
            DigestData: self._digest,
            CountLabels: lambda: LabelCounts(self._learner.oracle.label_counts()),
        }

    def _reload(self, version: str) -> Reloaded:
        """Replace the samples with those in the files of `version`. Keep them if the files change or are unusable."""
        learner = self._learner
        self._trainer.interrupt()
        if version == learner.data.status.version:
            return Reloaded(learner.data.status)
        learner.heartbeat("loading data", 0, 0)
        if not self._files_have(version):
            return Reloaded()
        try:
            data = learner.load_data(version, learner.data.summary)
        except Exception as error:  # the team's code may raise anything
            if not self._files_have(version):  # they were being written, which may be the cause
                return Reloaded()
            return Reloaded(error=describe_error(error))
        if not self._files_have(version):
            return Reloaded()
        self._trainer.use_data(data)
        gc.collect()  # frees the earlier samples, and ends their loader processes
        return Reloaded(data.status, changes=data.summary.changes)

    def _digest(self) -> DataDigest:
        """Hash the content of the loaded data."""
        learner = self._learner
        oracle = learner.oracle
        with heartbeats(learner.heartbeat, "hashing data"):
            if type(oracle) is LocalOracle and oracle.task.traits.has_columns:
                return DataDigest(digest_of_rows(oracle.all_batches()))
            version = learner.data.status.version
            files = learner.config.data.files
            found = digest_of_files(stamps_of(files, learner.config.folder.parent), files)
            if not self._files_have(version):
                found = DataDigest(version)
            is_whole = learner.config.data.samples is None
            digest = digest_of_sets(oracle.sets) if type(oracle) is LocalOracle and is_whole else None
            return found if digest is None else DataDigest(digest, found.earlier)

    def _files_have(self, version: str) -> bool:
        learner = self._learner
        return version == version_of(stamps_of(learner.config.data.files, learner.config.folder.parent))
