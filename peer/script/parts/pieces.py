"""A script's steps while the model leaves in pieces (`aggregation.stages.pieces`). Imports torch.

The script's module is the local model z. It gets the whole base only at the start, and after steps that are dropped.
Otherwise each round reads one piece of it, and corrects another. A checkpoint lacks the steps that no piece has sent.

Shapes: D entries of the model, C entries of a piece.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor

from aggregation.sites import Weighting
from aggregation.stages.pieces import Piece, base, correct
from aggregation.store import Store
from peer.script.process import ScriptProcess
from peer.script.round_length import RoundLength
from peer.script.script import Script
from peer.script.steps import CopyState, ScriptSteps
from peer.train.client.event_requests import BeginSteps, ContinueSteps
from peer.train.client.requests import Handlers, TrainerAck
from peer.train.tensors import norm
from peer.train.trainer.learner import Learner
from peer.train.trainer.part import StepsDone


class _Sent(NamedTuple):
    """The piece that is being mixed, as the script had it, and as the swarm had it."""

    piece: Piece
    local: Tensor
    common: Tensor


class ScriptInPieces(ScriptSteps):
    """Lets the script take a round's steps during the exchange of the round before."""

    def __init__(
        self, learner: Learner, script: Script, process: ScriptProcess, length: RoundLength, on_checkpoint: CopyState
    ) -> None:
        super().__init__(learner, script, process, length, on_checkpoint)
        self._turns = learner.turns
        self._is_begun = False  # the steps of the next `run`
        self._sent: _Sent | None = None
        self._memory = torch.empty(2, max(piece.space.width for piece in self._turns.pieces))  # of `_sent`
        self._unsent = [0] * self._turns.count  # the steps since each piece has left
        self._uncounted = [0] * self._turns.count  # the steps since the method has had each piece's squares

    @property
    def has_unsent_steps(self) -> bool:
        piece = self._turns.piece(self._learner.state.gossip_step)
        return self.loop.has_local_model and bool(self._unsent[piece.number] or self._is_begun)

    @property
    def runs_ahead(self) -> bool:
        return self._is_begun and self.loop.has_local_model and not self.are_done

    @property
    def _has_ended(self) -> bool:
        """The loop may end at any time of an exchange, but all sites must drop the momentum in the same round."""
        return self.has_loop_ended and not self._is_begun

    def handlers(self) -> Handlers:
        return super().handlers() | {BeginSteps: self._begin_ahead, ContinueSteps: self._report}

    def restarted(self) -> None:
        self.loop.has_local_model = self._is_begun = False
        self.loop.begin_round_of_script()

    def begin_at(self, store: Store) -> bool:
        """Prepare the next steps, or continue them. Return whether any are left."""
        if self.has_loop_ended:
            return False
        if not self.loop.has_local_model:
            self._load(store)
        if not self._is_begun:
            self._is_begun = True
            self._begin_steps()
        return not self.are_done

    def show(self) -> None:
        super().show()
        if self._sent is not None and self._learner.state.trained and not self.has_loop_ended:
            self.loop.load(self._sent.common, self._sent.piece.space)

    def run(self, gossip_step: int, store: Store) -> StepsDone:
        loop, piece = self.loop, self._turns.piece(gossip_step)
        if not self._is_begun:
            loop.begin_round_of_script()
        self._is_begun = False
        done = StepsDone(loop.mean_loss if loop.num_steps else self._learner.state.loss, loop.num_steps)
        if done.number:
            self._note_round(store, done.loss)
            self._unsent = [steps + done.number for steps in self._unsent]
            self._uncounted = [steps + done.number for steps in self._uncounted]
        if not loop.has_exited:  # the script's last lines may do anything
            self._check_model()
        if self._turns.take_behind(store):
            loop.has_local_model = False
        self._correct(store)
        is_finite = self._send(piece, gossip_step, store)
        return done if is_finite else done._replace(loss=math.nan)

    def _load(self, store: Store) -> None:
        """Give the script the base. A piece that is being mixed then needs its correction too."""
        state = self._learner.state
        self.loop.load(base(store)[0])
        self.loop.has_local_model = True
        self._unsent = [0] * self._turns.count
        if self._sent is not None and state.trained:
            self._read(self._sent.piece, self._sent.local)
        elif state.trained:
            self._sent = self._copied(self._turns.piece(state.gossip_step), store, common_D=base(store)[0])
        else:
            self._sent = None

    def _correct(self, store: Store) -> None:
        """Add the result of the last exchange to the script's model and to its squares."""
        sent, self._sent = self._sent, None
        if sent is None or not (self._turns.take_arrival(store, sent.piece) and self.loop.has_local_model):
            return
        piece = sent.piece
        local_C = self._read(piece, sent.common)
        masks = [one.span for one in piece.space.segments if one.shared_name in self.loop.masks]
        pruned = [(span, local_C[span] < sent.local[span]) for span in masks]  # during the exchange
        correct(local_C, sent.local, base(store)[0, piece.span], piece.space)
        for span, is_pruned in pruned:  # `correct` has replaced all buffers
            local_C[span].masked_fill_(is_pruned, 0)
        self.loop.load(local_C, piece.space)
        if not self.has_loop_ended:
            with store.within(piece.span) as part:
                self.squares.write_piece(part, piece.space)

    def _send(self, piece: Piece, gossip_step: int, store: Store) -> bool:
        """Give the method the script's steps on `piece`. Return False if they have diverged, and are dropped."""
        learner, loop = self._learner, self.loop
        sent = self._copied(piece, store, common_D=store["x"][0])
        if not (is_finite := math.isfinite(norm(sent.local))):
            learner.note_divergence(gossip_step, sent.local, piece.space)
            loop.has_local_model = False
            self._recover()
        self._sent = sent
        self._turns.take_arrival(store, piece)
        loop.stretch = self.length.stretch
        H = torch.tensor([max(1, self._unsent[piece.number]) * loop.has_local_model])
        with learner.in_turn(gossip_step) as (part, ctx):
            learner.method.train(part, loop, H, ctx)
            if is_finite and not loop.has_exited:
                self.squares.read(part, self._uncounted[piece.number], piece.space, self._plan)
        self._unsent[piece.number] = self._uncounted[piece.number] = 0
        if is_finite:
            learner.note_steps(store)
        return is_finite

    def _copied(self, piece: Piece, store: Store, common_D: Tensor) -> _Sent:
        """Return both copies of `piece`. They overwrite the last ones, because new memory costs more than a copy."""
        local_C, common_C = self._memory[:, : piece.space.width]
        if self.loop.has_local_model:
            self._read(piece, local_C)
        else:
            local_C.copy_(base(store)[0, piece.span])
        return _Sent(piece, local_C, common_C.copy_(common_D[piece.span]))

    def _read(self, piece: Piece, out_C: Tensor) -> Tensor:
        with self.loop.naming_changes():
            return piece.space.flatten(self._learner.model, out=out_C)

    def _begin_ahead(self, gossip_step: int, at: float, site: Weighting) -> TrainerAck:  # noqa: ARG002  the request
        if not self._is_begun:  # each hop repeats the request
            self._learner.site = site
        return TrainerAck(is_done=self.has_loop_ended)

    def _report(self, budget_s: float) -> TrainerAck:  # noqa: ARG002  the script has used up the budget
        return TrainerAck(is_done=self.are_done)
