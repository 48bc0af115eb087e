"""The ledger of a device's privacy budget under `privacy.epsilon`.

Only the commands that create a device open a ledger. A device without one counts its budget as spent, because it cannot
know what it has sent. So a lost or damaged file is safe. Backups omit the ledger, because their copy would be outdated.
"""

from pathlib import Path

import msgspec

from peer.errors import StoreError
from peer.store.incarnation import TRACES
from peer.store.record import read_record, write_record
from peer.system.atomic import plain_reason

LEDGER_FILE = "privacy-ledger"  # in the state folder
COUNT_SHARE = 0.05  # of ε, for the noisy count of the records


class NoisePlan(msgspec.Struct, frozen=True, array_like=True):
    """The parameters of DP-SGD at one site. They are fixed when the site first reads its data."""

    count: int  # of records or persons, with noise
    count_epsilon: float  # the price of that count
    sample_rate: float
    noise_multiplier: float
    max_steps: int


class PrivacyLedger(msgspec.Struct, frozen=True, array_like=True):
    """The plan, and the rounds and steps that were paid for. They are paid before they run."""

    plan: NoisePlan | None = None
    steps: int = 0
    rounds: int = 0

    @classmethod
    def read(cls, folder: Path) -> PrivacyLedger | None:
        """Return the ledger in `folder`, or None if it is missing or damaged. Raises `StoreError`."""
        return read_record(folder / LEDGER_FILE, cls)

    def write(self, folder: Path) -> None:
        """Save the ledger durably. Raises `StoreError`."""
        write_record(folder / LEDGER_FILE, self)


def open_ledger(folder: Path) -> None:
    """Give a new device its budget. A state `folder` that was used may have spent one, and gets none."""
    if any((folder / name).exists() for name in (*TRACES, LEDGER_FILE)):
        return
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    except OSError as error:
        raise StoreError(f"cannot create {folder}: {plain_reason(error)}") from error
    PrivacyLedger().write(folder)


def close_ledger(folder: Path) -> None:
    """Give up the budget of a copied device, because the original may spend it too."""
    (folder / LEDGER_FILE).unlink(missing_ok=True)
