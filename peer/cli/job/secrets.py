"""Finds evident tokens and passwords: those with a known form, and literal values under a name such as `password`."""

import codecs
import itertools
import re
from collections.abc import Sequence

KNOWN_FORMS = {
    "a token of Hugging Face": r"\bhf_[A-Za-z0-9]{30,}",
    "a token of Weights & Biases": r"\bwandb_v1_\w{30,}",
    "a token of GitHub": r"\bgh[pousr]_[A-Za-z0-9]{30,}|\bgithub_pat_\w{30,}",
    "a token of GitLab": r"\bglpat-[\w-]{20,}",
    "a token of PyPI": r"\bpypi-Ag[\w-]{40,}",
    "a token of Slack": r"\bxox[abpors]-\d+-[\w-]{10,}|hooks\.slack\.com/services/T\w+/B\w+/\w{20,}",
    "a token of Databricks": r"\bdapi[0-9a-f]{32}\b",
    "a key of AWS": r"\b(?:AKIA|ASIA)[A-Z0-9]{16}\b",
    "a key of Google": r"\bAIza[\w-]{35}",
    "a key of an API": r"\bsk-(?:(?:proj|ant)-[\w-]{30,}|[A-Za-z0-9]{32,})",
    "a web token": r"\beyJ[\w-]{10,4096}\.eyJ[\w-]{10,4096}\.[\w-]{10,}|\bBearer (?=[\w.~+/-]{0,99}\d)[\w.~+/-]{20,}",
    "a private key": r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY",
}
IN_ADDRESS = re.compile(r"://(?P<user>[^\s/:@]{0,200})(?::(?P<password>[^\s/@]{1,200}))?@")
SURE_NAMES = (
    r"pass(?:word|wd|phrase)|(?:db|database|sql|smtp|mail|ftp|user|admin)[_.-]?(?:pwd|pass)|(?<![\w$-])pwd"
    r"|secret|(?:api|access|auth|account|private|secret)[_-]?key"
)
DOUBTFUL_NAMES = r"token|wandb[_-]?key|(?<![\w-])key"  # their values are mostly words of a tokenizer, or labels
SETTING = re.compile(
    rf"""
    (?:(?P<password>{SURE_NAMES})|{DOUBTFUL_NAMES})
    (?: ["']?\]?[ \t]*(?::[ \t]*str[ \t]*)?[:=]         # name = value, and "name": value
        (?:\s*\{{?\s*(?:desc:[^\n]*\s*)?["']?value["']?:)?  # as trackers write it
      | ["'],(?:[ \t]*type=str,)?[ \t]*default=         # an option's default
      | (?<=(?-i:[A-Z]))["'],(?=[ \t]*["'][^"'\n]{{1,4096}}["']\))  # the default of an environment variable
    )
    [ \t]*
    (?: (?P<quote>["'])(?P<quoted>[^"'\n]{{1,4096}})(?P=quote)
      | (?P<bare>[^\s"',;]{{1,4096}}+)(?![ \t]+[a-z]+(?![\w=]))  # a further word would make it prose
    )
    """,
    re.IGNORECASE | re.VERBOSE,
)
PLACEHOLDER = re.compile(
    rf"""
      \$[{{(].* | \{{.* | \[.* | <.*> | %\(.* | %\w+% | (?-i:[$!][A-Z_]+ | [A-Z]+(?:_[A-Z]+)+)  # a reference
    | [.~]?/[\w.-]+/.* | \./.* | (.)\1*  # a path or a mask
    | (?:null|none|true|false|changeme|todo|example|dummy|your.*|{SURE_NAMES})\W*
    """,
    re.IGNORECASE | re.VERBOSE,
)
MIN_PASSWORD = 4  # characters
MIN_RANDOM, MIN_DIGITS = 16, 3  # of a token


def secret_in_file(name: str, content: bytes) -> str:
    """Return the kind and the line of a file's first secret, or "". The result never has the secret."""
    is_wide = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_wide else "utf-8", "replace")
    found = _first_secret(text, is_python=name.endswith(".py"))
    return "" if found is None else f"{found[0]} in line {text.count('\n', 0, found[1]) + 1}"


def secret_in_words(words: Sequence[str]) -> str:
    """Return the kind of a secret in a command's words, or ""."""
    words = [part for word in words for part in word.split()]  # as in `sh -c "…"`
    values = [f"{option}={value}" for option, value in itertools.pairwise(words) if _has_value(option, value)]
    found = _first_secret("\n".join([*words, *(one.lstrip("-") for one in (*words, *values))]), is_python=False)
    return "" if found is None else found[0]


def _has_value(option: str, following: str) -> bool:
    return option.startswith("-") and "=" not in option and not following.startswith("-")


def _first_secret(text: str, *, is_python: bool) -> tuple[str, int] | None:
    """Return the kind and the place. In Python, a value without quotes is code, and one with spaces is a message."""
    for kind, form in KNOWN_FORMS.items():
        if found := re.search(form, text):
            return kind, found.start()
    for found in IN_ADDRESS.finditer(text):
        if _is_password(found["password"] or "") or _is_random(found["user"]):
            return "a password", found.start()
    for found in SETTING.finditer(text):
        if is_python and (found["bare"] or " " in found["quoted"]):
            continue
        value = found["quoted"] or found["bare"]
        if found["password"] and _is_password(value):
            return "a password or key", found.start()
        if _is_random(value):
            return "a token", found.start()
    return None


def _is_password(value: str) -> bool:
    return len(value) >= MIN_PASSWORD and not PLACEHOLDER.fullmatch(value)


def _is_random(value: str) -> bool:
    runs = re.findall(rf"[A-Za-z0-9]{{{MIN_RANDOM},}}", value)
    is_uuid = re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", value) is not None
    return is_uuid or any(MIN_DIGITS <= sum(map(str.isdigit, run)) < len(run) for run in runs)
