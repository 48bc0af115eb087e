"""Passes the start of the open round to a site whose checkpoint is older. Imports torch.

That site needs the state that all members share: the iterate, and the last mean for the momentum. With the kept model
alone, it would lag for two rounds, and the others' momentum would turn that lag into a swing.
Its own part of the method's state stays, such as the split of Adam's squares into local and shared ones.
"""

from pathlib import Path

from aggregation.stages.momentum import follow_mean, last_mean
from aggregation.store import ITERATE
from peer.train.client.requests import Handlers, Mixed
from peer.train.client.version_requests import RoundStart, TakeRoundStart, WriteRoundStart
from peer.train.trainer.checkpoint import heartbeats
from peer.train.trainer.part import Part
from peer.train.trainer.rounds import Trainer
from peer.train.trainer.snapshots import merged_model, write_model


class RoundStarts(Part):
    """Writes and reads the files of a `RoundStart`."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self._learner = trainer.learner

    def handlers(self) -> Handlers:
        return {WriteRoundStart: self._write, TakeRoundStart: self._take}

    def _write(self) -> RoundStart:
        learner, state = self._learner, self._learner.state
        iterate_D = state.store[ITERATE][0] if ITERATE in state.store else state.last_mix
        mean_BD = last_mean(state.store, learner.ctx(state.gossip_step))
        vectors = [iterate_D] if mean_BD is None else [iterate_D, mean_BD[0]]
        with heartbeats(learner.heartbeat, "writing"):
            return RoundStart(tuple(write_model(learner.config.folder, one_D) for one_D in vectors))

    def _take(self, round: int, iterate: Path, mean: Path | None) -> Mixed:
        learner, saver = self._learner, self._trainer.saver
        gossip_step, width = round * learner.config.gossip_steps, learner.space.width
        saver.writer.wait()
        with heartbeats(learner.heartbeat, "looking at a model"):
            learner.x.copy_(merged_model([iterate], width))
            self._trainer.restart(gossip_step)
            if mean is not None:
                follow_mean(learner.state.store, merged_model([mean], width)[None], learner.ctx(gossip_step))
        saver.save()
        accuracy = learner.accuracy()
        return Mixed(gossip_step, 1, accuracy, 0.0, saver.writer.status(), own_accuracy=learner.measured.own)
