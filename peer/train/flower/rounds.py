"""The training script of a device with a Flower app: a round of the ServerApp is a round of the swarm. Imports torch.

The ServerApp always starts at its first round. After a restart, a late join or `swarm finish`, it gets the swarm's
model without training, until it has reached the swarm's round or its end.
"""

from __future__ import annotations

import math
import re
import sys
import warnings
import zlib
from pathlib import Path

import numpy as np

from peer.config.reading import read_peer_file, read_swarm_file
from peer.errors import ConfigError, StoreError
from peer.evaluation.metrics import EvaluationResult
from peer.identity import public_key_in
from peer.train.flower.process import AppProcess
from peer.train.flower.project import run_config_of
from peer.train.flower.state import SiteState, SiteStates, server_step
from peer.train.flower.trial import check_strategy, read_start
from peer.train.flower.wire import END, EVALUATE, TRAIN, Arrays, ClientResult, RunClient
from peer.train.script.flower import ClientModel, checked_arrays, client_evaluation
from peer.train.script.session import RoundsOver, ScriptSession, join_swarm

STATE_FILE = "flower-state"
LOSS = "loss"
ACCURACY = "acc|accuracy"


class AppRounds:
    """Carries out the instructions of `app`, from the arrays `start`.

    The constructor trains once, because the swarm needs the site's number of examples before its first round.
    """

    def __init__(self, app: AppProcess, start: Arrays, states: SiteStates) -> None:
        self._app = app
        self._states = states
        self._state = states.after(0)
        self._round = 0  # of the ServerApp
        self._is_over = False
        self._has_evaluated = False
        self._model = ClientModel([array.astype(np.float32) for array in checked_arrays(start, "the initial arrays")])
        first = app.run_client(RunClient(TRAIN, start, b""))
        self._first: tuple[Arrays, ClientResult] | None = self._model.arrays(), first
        self._examples = first.examples
        self._exported = tuple((name, array.dtype.name) for name, array in first.arrays.items())

    def run(self) -> None:
        """Return when the ServerApp has ended, and the swarm's model is final."""
        keep = [self._states]
        with join_swarm(self._model, self._examples, None, keep, measure=self._measure, arrays=self._exported) as swarm:
            while (kind := self._app.instruction.kind) != END:
                if kind == TRAIN:
                    self._reach_next_round(swarm)
                    self._app.proceed(self._model.arrays())
                else:
                    self._evaluate(is_current=swarm.round == self._round)
                    self._app.proceed([])

    def _reach_next_round(self, swarm: ScriptSession) -> None:
        self._round += 1
        while swarm.round < self._round and not self._is_over:  # again, if the daemon undoes the round
            try:
                swarm.step(self._train())
            except RoundsOver:
                self._is_over = True
        self._first = None
        self._state = self._states.after(swarm.round)

    def _train(self) -> float:
        """Put this site's result into the model, and return its loss."""
        start = self._model.arrays()
        if self._first is not None and all(map(np.array_equal, self._first[0], start)):
            result = self._first[1]
        else:
            result = self._app.run_client(RunClient(TRAIN, start, self._state.context))
        if result.examples != self._examples:
            warnings.warn(f"this site counts as {self._examples} examples, as in its first round", stacklevel=1)
        self._model.load(checked_arrays(list(result.arrays.values()), "the ClientApp"))
        arrays, momentum = server_step(
            start, self._model.arrays(), self._state.momentum, self._app.instruction.strategy
        )
        self._model.load(arrays)
        try:
            self._states.add(self._round, SiteState(result.state, momentum))
        except StoreError as error:
            warnings.warn(f"context.state is not saved: {error}", stacklevel=1)
        return _metric(result, LOSS)

    def _evaluate(self, *, is_current: bool) -> None:
        """Evaluate for the ServerApp. Rounds that this site skips repeat its last reply."""
        if is_current or not self._has_evaluated:
            result = self._app.run_client(RunClient(EVALUATE, self._model.arrays(), self._state.context))
            self._state = self._state._replace(context=result.state)
            self._has_evaluated = True

    def _measure(self) -> EvaluationResult | None:
        """Evaluate for the swarm. That leaves `context.state` unchanged, because Flower would not make this call."""
        state = self._states.after(sys.maxsize).context
        result = self._app.run_client(RunClient(EVALUATE, self._model.arrays(), state, is_reply=False))
        return client_evaluation(result.examples, _metric(result, LOSS), _metric(result, ACCURACY))


def _metric(result: ClientResult, pattern: str) -> float:
    """Return the metric with a name such as "loss" or "eval_loss", or NaN."""
    usual = re.compile(rf"((train|eval|val|test)[a-z]*[-_ /])?({pattern})", re.IGNORECASE)
    return next((value for name, value in result.metrics.items() if usual.fullmatch(name)), math.nan)


def main(peer_file: str) -> None:
    """Train with the app that a device's settings name."""
    peer = read_peer_file(Path(peer_file))
    swarm = read_swarm_file(peer.swarm.file)
    params = swarm.task.params
    start = read_start((peer.swarm.file.parent / params["start"]).read_bytes())
    sys.stdout.write("In Flower's log, all nodes stand for this site. They have its metrics and the swarm's arrays.\n")
    node_id = zlib.crc32(public_key_in(peer.identity.key))
    app = AppProcess(peer.flower, run_config_of(swarm), node_id=node_id)
    check_strategy(app.instruction.strategy, params)
    if [array.shape for array in app.instruction.initial] != [array.shape for array in start]:
        raise ConfigError(f"{peer.flower.app}: its arrays have other shapes than the swarm's; use the founder's app")
    AppRounds(app, start, SiteStates(peer.store.folder / STATE_FILE)).run()
