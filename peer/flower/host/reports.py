"""A *report* is a ClientApp's reply as JSON, for the ServerApps of all sites.

It lacks arrays and bytes. Apps pickle objects into bytes, so those of another member could run code here.
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Error, MetricRecord, RecordDict

from peer.flower.host.records import metrics_in

MAX_EXAMPLES = 2**53

SiteReplies = dict[int, RecordDict]  # by node


def report_of(reply: RecordDict, node: int) -> str:
    """Return the report of a reply."""
    metrics = {name: dict(record) for name, record in reply.metric_records.items()}
    configs = {
        name: {key: value for key, value in record.items() if not _has_bytes(value)}
        for name, record in reply.config_records.items()
    }
    return json.dumps([node, metrics, configs, list(reply.array_records)])


def replies_from(
    reports: Iterable[str], own: RecordDict | Error, arrays: ArrayRecord | None, weight_key: str
) -> SiteReplies:
    """Return the replies of all sites, with `arrays` and the bytes of the `own` one.

    Flower fails unless all replies have one form, so only the most common form counts.
    """
    replies = {}
    for report in reports:
        with contextlib.suppress(ValueError, TypeError, AttributeError, OverflowError, RecursionError):
            node, metrics, configs, names = json.loads(report)
            reply = _reply(metrics, configs, own)
            if arrays is not None:
                (name,) = names
                reply[name] = arrays
            if 0 < metrics_in(reply).get(weight_key, 0) < MAX_EXAMPLES:
                replies[int(node)] = reply
    forms = Counter(map(_form_of, replies.values()))
    usual = max(forms, key=forms.__getitem__, default="")
    return {node: reply for node, reply in replies.items() if _form_of(reply) == usual}


def _reply(metrics: Mapping[str, Any], configs: Mapping[str, Any], own: RecordDict | Error) -> RecordDict:
    reply = RecordDict({name: MetricRecord(values) for name, values in metrics.items()})
    for name, values in configs.items():
        local = {} if isinstance(own, Error) else own.config_records.get(name, {})
        reply[name] = ConfigRecord(values | {key: value for key, value in local.items() if _has_bytes(value)})
    return reply


def _has_bytes(value: object) -> bool:
    return any(isinstance(one, bytes) for one in (value if isinstance(value, list) else [value]))


def _form_of(reply: RecordDict) -> str:
    records = reply.metric_records.items()
    keys = [(name, key, isinstance(value, list)) for name, record in records for key, value in record.items()]
    return repr((sorted(reply), sorted(keys)))
