"""Gets the passphrase of a key or a backup from the environment, a credential or the terminal."""

import os
import sys
from pathlib import Path

import click

from peer.errors import IdentityError
from topology.text import NotTextError, text_of

VARIABLE = "MURMURATION_PASSPHRASE"
CREDENTIAL = "murmuration-passphrase"  # the name of a systemd credential


def passphrase_for(key: Path) -> str | None:
    """Return the passphrase of a key file, or None if it has none or none is available. Raises `IdentityError`."""
    from peer.identity import is_encrypted

    if not is_encrypted(key):
        _given()  # removes it from the environment, because the trainer must not inherit it
        return None
    return given_passphrase(key)


def given_passphrase(file: Path) -> str | None:
    """Return the passphrase for `file` from the environment, a systemd credential or a prompt; otherwise None."""
    given = _given()
    if given is None and sys.stdin.isatty():
        given = click.prompt(f"Passphrase of {file}", hide_input=True, err=True)
    return given


def new_passphrase() -> str:
    """Return a passphrase for a new key. Raises `IdentityError` if none is available."""
    given = _given()
    if given is None and sys.stdin.isatty():
        given = click.prompt("Passphrase for the new key", hide_input=True, confirmation_prompt=True, err=True)
    if not given:
        raise IdentityError(f"no passphrase given: set {VARIABLE} or run on a terminal")
    return given


def _given() -> str | None:
    from_environment = os.environ.pop(VARIABLE, None)
    if from_environment is not None:
        return from_environment
    folder = os.environ.get("CREDENTIALS_DIRECTORY")
    credential = Path(folder, CREDENTIAL) if folder else None
    if credential is None:
        return None
    try:
        return text_of(credential.read_bytes()).rstrip("\n")
    except FileNotFoundError:
        return None
    except OSError as error:
        raise IdentityError(f"{credential}: cannot be read: {error.strerror}") from error
    except NotTextError as error:
        raise IdentityError(f"{credential}{error}") from None
