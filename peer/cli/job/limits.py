"""Checks that `job submit` itself sends no secret, and nothing that the site's limit forbids. Raises `ConfigError`."""

import os
from collections.abc import Sequence
from pathlib import Path

from peer.cli.job.secrets import secret_in_words
from peer.cli.job.sending import Private, named_in, secrets_in
from peer.cli.swarm.drafting import Invocation
from peer.config.peer_file import PeerFile
from peer.errors import ConfigError
from peer.jobs.code import Code
from peer.planning.plan import SwarmRequest
from peer.quoting import escape_unprintable

OTHER_DEVICE = "submit it from a device without that limit"


def check_words(words: Sequence[str]) -> None:
    """Reject a command or options with a secret."""
    if secret := secret_in_words(words):
        raise ConfigError(
            f"the command seems to have {secret}, and all members would see it; let the script read it at each site,"
            " from a file or from a variable of the daemon's environment"
        )


def check_text(words: Sequence[str]) -> None:
    """Reject a command or options with bytes that are no text."""
    for word in words:
        try:
            word.encode()
        except UnicodeEncodeError:
            shown = escape_unprintable(os.fsencode(word).decode(errors="backslashreplace"))
            raise ConfigError(f"{shown}: this argument is not UTF-8, so the sites cannot read it") from None


def check_task_code(code: Code, includes: Sequence[str]) -> None:
    """Reject a task's Python files with a secret. They cannot stay, so the user must name them or remove it."""
    named = {Path(name).name for name in named_in(Path.cwd(), includes)}
    if not named <= {Path(name).name for name in code}:
        raise ConfigError("--include needs a script or a Flower app; a Python file brings its own modules")
    for name, secret in secrets_in(code, [name for name in code if Path(name).name in named]).items():
        raise ConfigError(f"{name} seems to have {secret}; remove it, or send it by --include {name}")


def may_read_data(site: PeerFile, request: SwarmRequest) -> bool:
    """Return whether the site's records may shape a job's settings. --epsilon has them declared public."""
    return bool(request.epsilon) or not site.train.max_epsilon


def check_request(site: PeerFile, call: Invocation, request: SwarmRequest, *, is_fitted_to_data: bool) -> None:
    """Reject the jobs whose settings or files would come from the records of a site with a limit."""
    if not site.train.max_epsilon:
        return
    limit = "this site's train.max_epsilon rules out the job, because"
    if is_fitted_to_data and not may_read_data(site, request):
        raise ConfigError(f"{limit} its settings would have figures of the records; add --epsilon, or {OTHER_DEVICE}")
    if call.flower:
        raise ConfigError(f"{limit} an app's first arrays can come from the records; {OTHER_DEVICE}")
    private = Private(site, Path.cwd())
    for copied in filter(None, (request.test, request.params.get("public"))):
        if private.has(Path(str(copied))):
            raise ConfigError(f"{limit} it would send {copied}, which has the site's own data; name a public file")
