"""The training script of a device with a Flower app: a round of the ServerApp is a round of the swarm. Imports torch.

The ServerApp always starts at its first round. After a restart, a late join or `swarm finish`, it gets the saved
models or else the current one, without training, until it has reached the swarm's round or its end.

All ServerApps get the replies of all sites, so they stop early in the same round and keep the same best model. A reply
with fewer than five examples stays at its site. A ServerApp gets only the local metrics if the swarm has noise, a
secret merge or another protocol than `rounds`, or if the site was offline from that round until the version.
A site of an app cannot only measure, because an app evaluates in its rounds.
"""

import contextlib
import math
import re
import sys
import warnings
import zlib
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np

from peer.config.components import shares_app_metrics
from peer.config.disclosure import Disclosure
from peer.config.reading import read_peer_file, read_swarm_file
from peer.core.app_turns import MAX_REPORT, Turn
from peer.core.sources import Source
from peer.errors import ConfigError, StoreError, TrainerError
from peer.evaluation.metrics import EvaluationResult
from peer.flower.process import AppProcess
from peer.flower.project import run_config_of
from peer.flower.state import PastModels, SiteState, SiteStates, server_step
from peer.flower.trial import check_strategy, read_start
from peer.flower.wire import END, EVALUATE, TRAIN, Arrays, ClientResult, Proceed, RunClient
from peer.identity import public_key_in
from peer.script.flower.client import ClientModel, checked_arrays, client_evaluation, join_as
from peer.script.flower.steps import FlowerClient
from peer.script.observer.interpreter import note_last_line
from peer.script.session import RoundsOver, ScriptSession
from peer.store.app_reports import SavedReports
from peer.store.state_files import FLOWER_STATE_FILE
from peer.train.client.app_requests import AppState

LOSS = "loss"
ACCURACY = "acc|accuracy"


class AppRounds:
    """Carries out the instructions of `app`, from the arrays `start`. `folder` is the device's state folder.

    The constructor trains once, because the swarm needs the site's number of examples before its first round.
    """

    def __init__(self, app: AppProcess, start: Arrays, folder: Path, *, shares_metrics: bool) -> None:
        self._app = app
        self._shares_metrics = shares_metrics
        self._states = SiteStates(folder / FLOWER_STATE_FILE)
        self._past = PastModels(folder)
        self._agreed = SavedReports(folder)
        self._state = self._states.after(0)
        self._answered = Turn(0, 0)  # the newest instruction that has got its replies
        self._reported = Turn(0, 0), ""  # the newest one that the ClientApp has carried out, and its report
        self._has_evaluated = False
        self._model = ClientModel([array.astype(np.float32) for array in checked_arrays(start, "the initial arrays")])
        self._mixed = self._model.arrays()  # the ServerApp's model
        self._is_exact = True  # that was the swarm's model in the ServerApp's round
        first = app.run_client(RunClient(TRAIN, start, b""))
        self._first: ClientResult | None = first
        self._examples = first.examples
        self._client = FlowerClient(
            measure=self._measure,
            bounds=self._model.bounds(first.arrays),
            arrays=tuple((name, array.dtype.name) for name, array in first.arrays.items()),
            advance=partial(self._advance, waits=shares_metrics),
        )

    def run(self) -> None:
        """Return when the ServerApp has ended, and the swarm's model is final."""
        with join_as(self._client, self._model, self._examples, [self._states]) as swarm:
            try:
                while not self._advance(swarm, swarm.round).has_ended:
                    swarm.step(self._train(swarm))
            except RoundsOver:
                self._advance(swarm, swarm.round)
                self._advance(swarm, sys.maxsize)

    def _advance(self, swarm: ScriptSession, round: int, *, waits: bool = False) -> AppState:
        """Answer the ServerApp until the end of `round`. With `waits`, stop at a turn that lacks the sites' reports."""
        while (kind := self._app.instruction.kind) != END:
            last = self._answered
            turn = Turn(last.round + 1, 0) if kind == TRAIN else Turn(last.round, last.number + 1)
            if turn.round > round:
                return AppState(min_nodes=self._app.instruction.strategy.min_nodes)
            is_current = turn.round == round
            if kind == EVALUATE and turn != self._reported[0] and (is_current or not self._has_evaluated):
                self._evaluate(swarm, turn)
            reports = self._agreed.read(turn)
            if reports is None and waits:
                return AppState(turn=turn, report=self._reported[1] if is_current and turn == self._reported[0] else "")
            if kind == TRAIN:
                self._take_mean(turn.round, is_current=is_current)
            given = tuple(filter(None, (reports or {}).values()))
            self._app.proceed(Proceed(self._mixed if kind == TRAIN else [], reports=given))
            self._answered = turn
        return AppState(has_ended=True)

    def _take_mean(self, round: int, *, is_current: bool) -> None:
        """Continue with the model and the state after `round`."""
        before, was_exact = self._mixed, self._is_exact
        saved = self._past.read(round)
        self._mixed = saved or self._model.arrays()
        self._is_exact = is_current or saved is not None
        if is_current and saved is None:
            with _saving("the model of this round"):
                self._past.write(round, self._mixed)
        self._first = None
        self._state = self._states.after(round)
        strategy = self._app.instruction.strategy
        if strategy.momentum and self._shares_metrics and was_exact and self._is_exact:
            momentum = [(old - new) / strategy.learning_rate for old, new in zip(before, self._mixed, strict=True)]
            self._state = self._state._replace(momentum=momentum)

    def _train(self, swarm: ScriptSession) -> float:
        """Put this site's result into the model, and return its loss. A failure leaves the model unchanged."""
        turn = Turn(self._answered.round + 1, 0)
        start = self._model.arrays()
        result = self._fit(start)
        self._note_result(swarm, turn, result)
        swarm.count_as(result.examples)
        momentum = self._state.momentum
        if result.examples:
            arrays, momentum = server_step(start, self._model.arrays(), momentum, self._app.instruction.strategy)
            self._model.load(arrays)
        with _saving("context.state"):
            self._states.add(turn.round, SiteState(result.state, momentum))
        return _metric(result, LOSS)

    def _fit(self, start: Arrays) -> ClientResult:
        result = self._first
        if result is None or not all(map(np.array_equal, self._mixed, start, strict=False)):
            result = self._app.run_client(RunClient(TRAIN, start, self._state.context))
        try:
            if result.examples:
                self._model.load(checked_arrays(list(result.arrays.values()), "its reply"))
        except TrainerError as error:
            return ClientResult({}, 0, {}, self._state.context, error=str(error))
        return result

    def _evaluate(self, swarm: ScriptSession, turn: Turn) -> None:
        """Evaluate for the ServerApp. Rounds that this site skips repeat its last reply."""
        result = self._app.run_client(RunClient(EVALUATE, self._mixed, self._state.context))
        self._note_result(swarm, turn, result)
        self._state = self._state._replace(context=result.state)
        self._has_evaluated = True

    def _note_result(self, swarm: ScriptSession, turn: Turn, result: ClientResult) -> None:
        """Keep the report that may leave this device, and show a failure."""
        report = result.report if Disclosure().allows(Source.APP_METRICS, result.examples) else ""
        if self._shares_metrics and len(report) > MAX_REPORT:
            swarm.note_missed(f"the metrics of round {turn.round}", f"they have more than {MAX_REPORT:,} characters")
            report = ""
        if result.error:
            swarm.note_missed(f"{'the evaluation of ' if turn.number else ''}round {turn.round}", result.error)
        self._reported = turn, report

    def _measure(self) -> EvaluationResult | None:
        """Evaluate for the swarm. That leaves `context.state` unchanged, because Flower would not make this call."""
        state = self._states.after(sys.maxsize).context
        result = self._app.run_client(RunClient(EVALUATE, self._model.arrays(), state, is_reply=False))
        return client_evaluation(result.examples, _metric(result, LOSS), _metric(result, ACCURACY))


@contextlib.contextmanager
def _saving(what: str) -> Iterator[None]:
    """Only warn of a full disk, because training can continue."""
    try:
        yield
    except StoreError as error:
        warnings.warn(f"{what} is not saved: {error}", stacklevel=1)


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
    shares_metrics = shares_app_metrics(swarm)
    whose = "its site's" if shares_metrics else "this site's"
    sys.stdout.write(f"In Flower's log, each reply has the swarm's arrays and {whose} metrics.\n")
    node_id = zlib.crc32(public_key_in(peer.identity.key))
    app = AppProcess(peer.flower, run_config_of(swarm), node_id=node_id)
    check_strategy(app.instruction.strategy, params)
    if [array.shape for array in app.instruction.initial] != [array.shape for array in start]:
        raise ConfigError(f"{peer.flower.app}: its arrays have other shapes than the swarm's; use the founder's app")
    AppRounds(app, start, peer.store.folder, shares_metrics=shares_metrics).run()
    note_last_line(0, None)
