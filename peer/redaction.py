"""Removes secrets and local paths from the words of a command. It goes by their looks, so it cannot find them all."""

import re
from collections.abc import Sequence

MASK = "***"

_NAME = (  # the end of the name of a secret
    r"(?:passw(?:or)?d|passphrase|secret|credential|authorization|cookie|webhook)[\w.-]*"
    r"|token|key|(?<![a-z])(?:pass|pwd?|auth|pat|sig|signature|dsn)"
)
_SECRET_OPTION = re.compile(rf"-[\w.-]*?(?:{_NAME})", re.IGNORECASE)
_SECRETS = (
    re.compile(rf"(?P<kept>(?:{_NAME})[\"']?\s*[=:]\s*).+", re.IGNORECASE | re.DOTALL),
    re.compile(r"(?P<kept>://)[^/]*(?=@)"),  # the user and the password of an address
    re.compile(r"(?P<kept>://[^?]*\?).+"),
    re.compile(r"(?P<kept>\bBearer )\S+"),
    re.compile(r"(?P<kept>)\b(?:hf_[A-Za-z0-9]{30,}|(?:gh[pousr]_|github_pat_|sk-|xox.-|AKIA|eyJ)[\w.-]{16,})"),
)
_FOLDERS = re.compile(r"(?:^|(?<=[=,:\"'\[ ]))(?:[\w+]+://|~|/)[^,=\"']*/(?=[^/])")


def without_secrets(command: Sequence[str]) -> tuple[str, ...]:
    """Mask the values of options such as `--api-key` and `db.password=`, and words that look like access tokens."""
    words = []
    for before, word in zip(("", *command), command, strict=False):
        shown = MASK if _SECRET_OPTION.fullmatch(before) and not word.startswith("--") else word
        for secret in _SECRETS:
            shown = secret.sub(rf"\g<kept>{MASK}", shown)
        words.append(shown)
    return tuple(words)


def without_folders(word: str) -> str:
    """Keep only the last part of each absolute path and address in `word`."""
    return _FOLDERS.sub(".../", word)
