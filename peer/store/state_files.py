"""The small files in a device's state folder: address book, incarnation, lock, pause, backup date and owner.

The daily totals of traffic and processor time are counted here too.
"""

from __future__ import annotations

import structlog

HISTORY_FILE = "history.jsonl"
TICKET_BOOK_FILE = "tickets.json"

log = structlog.get_logger()
