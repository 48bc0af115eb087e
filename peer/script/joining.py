"""Implements `murmuration.join`: it gives each process of a script its kind of session. Imports torch."""

import os
import socket
import sys
import warnings
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch.distributed as dist

from peer.errors import TrainerError
from peer.evaluation.metrics import name_of
from peer.script.adapters import adapter_of
from peer.script.gloo import new_gloo_group
from peer.script.leader import LeaderSession
from peer.script.metrics import Evaluate
from peer.script.moving_average import averages_of
from peer.script.observer.freezing import ScriptFreezer
from peer.script.pooling.exchange import check_no_local_results
from peer.script.process import Modules, ScriptProcess, as_one_module, is_distributed
from peer.script.ranks import FollowerRank, LeaderRank
from peer.script.scores import function_name
from peer.script.script import Script
from peer.script.sent_modules import check_imports
from peer.script.session import FollowerSession, ScriptSession, WorkerSession, local_score
from peer.script.state import LoopState, Stateful
from peer.train.client.notices import LATER_JOIN
from peer.train.client.script_socket import connect_to_daemon, take_socket_path
from peer.train.hardware.defaults import own_defaults
from peer.train.models.changes import check_sizes_known
from peer.train.models.layout import unwrapped
from peer.train.models.watch import trained_parameters
from peer.train.team.workers import is_importing_script
from peer.train.trainer.worker import end_with_daemon

if TYPE_CHECKING:
    from peer.script.private.steps import PrivateSteps

SECOND_JOIN = "A later call of murmuration.join trains alone, because a device has only one model."

_sessions: list[ScriptSession] = []  # of this process under a daemon, which has only one model
private_calls: list[PrivateSteps] = []  # the results of `make_private` in this process


def join_swarm(
    model: Modules,
    samples: int,
    evaluate: Evaluate | None,
    keep: Sequence[Stateful] = (),
    *,
    test: Evaluate | None = None,
    unfreezes: bool | None = None,
    batch_size: int | None = None,
    is_resumed: bool = False,
    average: object = None,
    statistics: str = "shared",
    new_leader: Callable[[Script, ScriptProcess, socket.socket], LeaderSession] = LeaderSession,
    **stated: Any,
) -> ScriptSession:
    """Return the session of this process. `stated` has further fields of `Script`, which describes the arguments."""
    if batch_size is not None and not (isinstance(batch_size, int) and batch_size > 0):
        raise TrainerError(f"murmuration.join: `batch_size` is the number of samples in a step, not {batch_size!r}")
    if not isinstance(keep, list | tuple) or not all(isinstance(part, Stateful) for part in keep):
        raise TrainerError("murmuration.join: `keep` is a list of objects with a state_dict, such as [optimizer]")
    if not (test is None or callable(test)):
        raise TrainerError(f"murmuration.join: `test` is a function of the model, not a {type(test).__name__}")
    if statistics not in ("shared", "frozen", "local"):
        raise TrainerError(f'murmuration.join: `statistics` is "shared", "frozen" or "local", not {statistics!r}')
    averages = [] if average is None else averages_of(average, as_one_module(model))
    private = _private_steps_of(model)
    if is_importing_script():
        return WorkerSession(LoopState(keep, private=private), local_score(model, evaluate))
    address = _address_of_leader(take_socket_path()) if is_distributed() else take_socket_path()
    if not address:
        _warn_of_training_alone()
        return ScriptSession(LoopState(keep, private=private), local_score(model, evaluate))
    if int(os.environ.get("WORLD_SIZE", "1")) > 1 and not is_distributed():
        raise TrainerError("call torch.distributed.init_process_group before murmuration.join")
    check_imports()
    check_no_local_results()
    model = as_one_module(model)
    check_sizes_known(model)
    state = LoopState(keep, averages, model=unwrapped(model), is_resumed=is_resumed, private=private)
    trained_parameters(model)  # so that `shared` also restores those that the loop freezes for a while
    freezer = ScriptFreezer(model) if statistics == "frozen" else None
    if is_distributed() and dist.get_rank() > 0:  # it ends when its connection to rank 0 does
        _sessions.append(FollowerSession(FollowerRank(model, evaluate, state, unfreezes, freezer, test)))
        return _sessions[-1]
    connection = connect_to_daemon(address)
    end_with_daemon(connection)
    site = LeaderRank(model, state, unfreezes, freezer) if is_distributed() else ScriptProcess(model, state, freezer)
    script = Script(
        site.model,
        samples,
        None if evaluate is None else site.evaluated(evaluate),
        name_of(evaluate),
        has_parts=bool(keep),
        unfreezes=unfreezes,
        original=model if is_distributed() else None,
        batch_size=batch_size,
        is_resumed=is_resumed,
        adapter=adapter_of(site.model),
        function=function_name(evaluate),
        has_local_statistics=statistics == "local",
        test=None if test is None else site.evaluated(test, "test"),
        test_metric=name_of(test).removeprefix("test_") if name_of(test) != "test" else "metric",
        **stated,
    )
    _sessions.append(new_leader(script.with_private(private), site, connection))
    return _sessions[-1]


def _private_steps_of(model: Modules) -> PrivateSteps | None:
    if not private_calls:
        return None
    own = set(as_one_module(model).parameters())
    return next((one for one in private_calls if not own.isdisjoint(one.parameters)), None)


def _warn_of_training_alone() -> None:
    if not _sessions:
        warnings.warn(f"training alone; in a swarm: murmuration run DIR -- python {sys.argv[0]} ...", stacklevel=4)
    elif isinstance(first := _sessions[0], LeaderSession):
        first.notice(LATER_JOIN, SECOND_JOIN)


def _address_of_leader(own: str) -> str:
    """Return the socket of the daemon that has started rank 0, or "". All ranks call this together.

    Raises `TrainerError` on all ranks if another daemon has started some of them, because it would wait forever.
    """
    addresses = [own] * dist.get_world_size()
    group = new_gloo_group()
    with own_defaults():
        dist.all_gather_object(addresses, own, group=group)
    dist.destroy_process_group(group)
    if set(addresses) - {addresses[0], ""}:
        raise TrainerError(
            "only the machine with --node-rank 0 uses `murmuration run`; start torchrun alone on the others"
        )
    return addresses[0]
