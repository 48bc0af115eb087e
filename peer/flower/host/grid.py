"""A `Grid` whose nodes all stand for this site.

Each site runs the ServerApp, which supplies rounds and configs, and saves the result. The grid shows as many nodes as
the strategy waits for. Their common instruction goes to the trainer once. All replies then have the swarm's mixed
arrays, so the strategy's mean is the swarm's model. The next instruction proves that the strategy has kept that model.
If the sites share their metrics, the strategy gets one reply for each site in place of those of the nodes.
"""

from __future__ import annotations

import copy
import os
import threading
from collections.abc import Iterable
from types import SimpleNamespace
from typing import IO, Any

import numpy as np
from flwr.app import Error, Message, RecordDict
from flwr.serverapp import Grid

from peer.flower import wire
from peer.flower.host.client import RUN_ID, LocalClient
from peer.flower.host.failures import reporting
from peer.flower.host.records import ArrayOrder, are_close, unlike_replies
from peer.flower.host.reports import replies_from
from peer.flower.host.support import ADVICE, AppStrategy, UnsupportedError, running_driver
from peer.flower.wire import END, EVALUATE, TRAIN

FIRST_NODE = 2  # Flower's server has the id 1
CUSTOM_NODES = 5  # enough for a probe to tell the mean from other rules
MANY_NODES = 100  # for a ServerApp that waits for nodes before it starts a strategy
MESSAGE_ID = "instruction"  # of all messages, because the replies of the sites do not match the nodes
OWN_LOOP = f"the ServerApp sends messages in a loop of its own, which needs a server; {ADVICE}"


class SwarmGrid(Grid):  # type: ignore[misc]  # Flower is not type-checked
    """Passes the ServerApp's instructions to the trainer at `stream`."""

    def __init__(self, client: LocalClient, stream: IO[bytes], folder: str) -> None:
        self._client = client
        self._stream = stream
        self._folder = folder
        self._lock = threading.Lock()  # the older API sends to each node from another thread
        self._strategy: AppStrategy | None = None
        self._nodes = range(FIRST_NODE, FIRST_NODE + MANY_NODES)
        self._order: ArrayOrder | None = None
        self._mixed: wire.Arrays = []
        self._current = ("", "")  # kind and group of the newest instruction
        self._unsent: dict[int, RecordDict | Error] = {}  # its replies, by node
        self._unpulled: list[Message] = []

    @property
    def run(self) -> Any:
        return SimpleNamespace(run_id=RUN_ID)

    def set_run(self, run: Any) -> None:
        """Do nothing, because there is only one run."""

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return _with_id(Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id))

    def get_node_ids(self) -> list[int]:
        if threading.current_thread() is threading.main_thread():
            with reporting(self._stream, self._folder):
                self._find_strategy()
        return list(self._nodes)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Carry out an instruction, and keep its replies. The strategies of newer releases of Flower send this way."""
        self._unpulled = self.send_and_receive([_with_id(message) for message in messages])
        return [MESSAGE_ID] if self._unpulled else []

    def pull_messages(self, *_: object, **__: object) -> list[Message]:
        """Return all replies to the last push. Its messages have one id, so there is nothing to filter."""
        replies, self._unpulled = self._unpulled, []
        return replies

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:  # noqa: ARG002  the swarm has its deadlines
        with self._lock, reporting(self._stream, self._folder):
            strategy = self._find_strategy()
            if strategy is None:
                raise UnsupportedError(OWN_LOOP)
            replies = [self._reply_to(message, strategy) for message in messages]
            if strategy.is_legacy or not (replies and strategy.site_replies):
                return replies
            asked = replies[0].metadata
            return [
                Message(reply, reply_to=self.create_message(RecordDict(), asked.message_type, node, asked.group_id))
                for node, reply in strategy.site_replies.items()
            ]

    def serve_after_end(self) -> None:
        """Report the end of the ServerApp. Then evaluate for the trainer, until that ends."""
        if self._strategy is None or self._order is None:
            raise UnsupportedError("the ServerApp has ended without a round of training")
        self._serve(wire.Instruction(END, self._strategy.facts(), []))

    def _find_strategy(self) -> AppStrategy | None:
        driver = running_driver()
        if driver is None:
            return None
        before = self._strategy
        if before is None or before.driver is not driver:
            found = self._strategy = AppStrategy(driver)
            if before is not None and (found.has_optimizer or found.facts().name != before.facts().name):
                raise UnsupportedError(f"the ServerApp starts a second strategy, {found.title}; a swarm follows one")
            count = max(found.min_nodes, CUSTOM_NODES if found.facts().is_custom else 1)
            self._nodes = range(FIRST_NODE, FIRST_NODE + count)
        return self._strategy

    def _reply_to(self, message: Message, strategy: AppStrategy) -> Message:
        metadata = message.metadata
        kind = metadata.message_type.partition(".")[0]
        if kind == "get_parameters":
            return self._client.ask(message)
        if kind not in (TRAIN, EVALUATE):
            raise UnsupportedError(f"the strategy {strategy.title} sends {kind!r} messages, which need a server")
        if (kind, metadata.group_id) != self._current or metadata.dst_node_id not in self._unsent:
            self._begin(kind, message, strategy)
        elif _configs_of(message) != _configs_of(self._client.messages[kind]):
            raise UnsupportedError(f"the strategy {strategy.title} gives each node another config; use --node-config")
        return Message(copy.deepcopy(self._unsent.pop(metadata.dst_node_id)), reply_to=message)

    def _begin(self, kind: str, message: Message, strategy: AppStrategy) -> None:
        """Have the trainer carry out a new instruction, and prepare the replies of all nodes."""
        if self._current[0] == TRAIN and self._unsent:
            raise UnsupportedError(f"the strategy {strategy.title} chooses nodes, but in a swarm all sites train")
        if self._order is None and kind != TRAIN:
            raise UnsupportedError(f"the strategy {strategy.title} does not begin with training")
        order = self._order = self._order or ArrayOrder(message.content)
        arrays = list(order.read(message.content).values())
        if self._mixed and not are_close(arrays, self._mixed):
            raise UnsupportedError(f"the strategy {strategy.title} does not send the weighted mean; {ADVICE}")
        self._current = kind, message.metadata.group_id
        self._client.messages[kind] = copy.deepcopy(message)
        proceed = self._serve(wire.Instruction(kind, strategy.facts(), [] if self._mixed else arrays))
        reply = self._client.replies[kind]
        record = None
        if kind == TRAIN:
            mixed = _with_mean(message.content if isinstance(reply, Error) else reply, proceed.mixed, order)
            (record,) = mixed.array_records.values()
            reply = reply if isinstance(reply, Error) else mixed
        strategy.site_replies = replies_from(proceed.reports, reply, record, strategy.weight_key)
        reply = next(iter(strategy.site_replies.values()), reply)
        if kind == TRAIN:
            self._mixed = arrays if isinstance(reply, Error) else list(order.read(reply).values())
        count = len(self._nodes)
        replies = unlike_replies(reply, order, strategy.weight_key, count) if proceed.is_probe else [reply] * count
        self._unsent = dict(zip(self._nodes, replies, strict=True))

    def _serve(self, instruction: wire.Instruction) -> wire.Proceed:
        assert self._order is not None
        assert self._strategy is not None
        wire.send(self._stream, instruction)
        while isinstance(request := wire.receive(self._stream), wire.RunClient):
            wire.send(self._stream, self._client.run(request, self._order, self._strategy.weight_key))
        if not isinstance(request, wire.Proceed):  # the trainer has ended
            os._exit(0)
        return request


def _with_id(message: Message) -> Message:
    vars(message.metadata)["_message_id"] = MESSAGE_ID  # it has no setter, so Flower's own grids do the same
    return message


def _with_mean(content: RecordDict, mean: wire.Arrays, order: ArrayOrder) -> RecordDict:
    """Return a copy of `content` with the swarm's arrays, in the types that Flower's mean would have."""
    types = [array.dtype if array.dtype.kind == "f" else np.float64 for array in order.read(content).values()]
    return order.replaced(content, [array.astype(dtype) for array, dtype in zip(mean, types, strict=True)])


def _configs_of(message: Message) -> dict[str, dict[str, Any]]:
    return {name: dict(record) for name, record in message.content.config_records.items()}
