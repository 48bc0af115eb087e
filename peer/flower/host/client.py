"""Runs the ClientApp of this site."""

from __future__ import annotations

import copy
import pickle
import traceback

from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp

from peer.flower.host.failures import describe, setup_advice
from peer.flower.host.records import ArrayOrder, metrics_in
from peer.flower.host.reports import report_of
from peer.flower.host.support import UnsupportedError
from peer.flower.wire import TRAIN, ClientResult, Launch, RunClient

RUN_ID = 1
NO_EVALUATION = "No evaluate function"  # in an error of Flower


class LocalClient:
    """Calls `app`. `messages` and `replies` have the newest ones of each kind."""

    def __init__(self, app: ClientApp, launch: Launch) -> None:
        self.messages: dict[str, Message] = {}
        self.replies: dict[str, RecordDict | Error] = {}
        self._app = app
        self._launch = launch
        self._first_state = RecordDict()

    def ask(self, message: Message) -> Message:
        """Return the reply to a question before the first round."""
        return self._app(message, self._context(self._first_state))

    def run(self, request: RunClient, order: ArrayOrder, weight_key: str) -> ClientResult:
        """Train or evaluate. As in Flower, a failure changes neither the arrays nor `context.state`."""
        if request.kind not in self.messages:
            return ClientResult({}, 0, {}, request.state)
        message = copy.copy(self.messages[request.kind])
        types = [array.dtype for array in order.read(message.content).values()]
        arrays = [array.astype(kind) for array, kind in zip(request.arrays, types, strict=True)]
        message.content = order.replaced(message.content, arrays)
        saved = pickle.loads(request.state) if request.state else copy.deepcopy(self._first_state)  # noqa: S301  ours
        context = self._context(saved)
        reply = self._reply_to(message, context, request)
        if not isinstance(reply, Error) and metrics_in(reply).get(weight_key) == 0:
            request = request._replace(state=pickle.dumps(context.state))
            return self._failed(request, order, "it has reported no examples", is_intended=True)
        if isinstance(reply, Error):
            return self._failed(request, order, reply.reason or f"error {reply.code}")
        if request.is_reply:
            self.replies[request.kind] = reply
        metrics = metrics_in(reply)
        examples = metrics.pop(weight_key, 0.0)
        if request.kind == TRAIN and not (examples >= 1 and examples.is_integer()):
            raise UnsupportedError(f"the ClientApp must report {weight_key!r} as a whole number")
        trained = order.read(reply) if request.kind == TRAIN else {}
        report = report_of(reply, self._launch.node_id)
        return ClientResult(trained, int(examples), metrics, pickle.dumps(context.state), report)

    def _failed(self, request: RunClient, order: ArrayOrder, reason: str, *, is_intended: bool = False) -> ClientResult:
        if request.kind == TRAIN:
            self.replies.setdefault(TRAIN, Error(0, reason))  # an earlier reply can carry the swarm's arrays
            return ClientResult(order.read(self.messages[TRAIN].content), 0, {}, request.state, error=reason)
        if request.is_reply:
            self.replies[request.kind] = Error(0, reason)
        is_intended = is_intended or NO_EVALUATION in reason
        return ClientResult({}, 0, {}, request.state, error="" if is_intended else reason)

    def _reply_to(self, message: Message, context: Context, request: RunClient) -> RecordDict | Error:
        try:
            reply = self._app(message, context)
        except (Exception, SystemExit) as error:
            if request.kind == TRAIN and setup_advice(error, self._launch.folder):
                raise
            if request.is_reply and NO_EVALUATION not in str(error):
                traceback.print_exc()
            return Error(0, describe(error, self._launch.folder))
        return reply.error if reply.has_error() else reply.content

    def _context(self, state: RecordDict) -> Context:
        launch = self._launch
        return Context(RUN_ID, launch.node_id, dict(launch.node_config), state, dict(launch.run_config))
