"""Gets the result of a call for this process: from its daemon, through rank 0, or from the local value alone."""

import contextlib
import os
import warnings
import zlib
from collections.abc import Iterator, Sequence
from datetime import timedelta

import torch.distributed as dist
from msgspec.structs import replace
from torch.utils.data import get_worker_info

from peer.core.pooling.posts import MAX_FORM, MAX_NAME_BYTES, PoolCall, PoolFunction
from peer.core.pooling.results import MAX_VALUE_BYTES, combined, input_stamp
from peer.errors import TrainerError
from peer.script.gloo import new_gloo_group
from peer.script.observer.interpreter import running_modules
from peer.script.process import is_distributed
from peer.train.client.pool_socket import POOL_VARIABLE, PoolAnswer, PoolRequest, request_result
from peer.train.hardware.defaults import own_defaults
from peer.train.team.running import MODULE

FIRST_RESULT = (
    "has had other data before, and a swarm returns the first result; if these data need their own, choose another name"
)

_local_calls: list[PoolCall] = []  # the last one that had no daemon
_inputs: dict[str, bytes] = {}  # by name, the `input_stamp` of the first call that has not failed


@contextlib.contextmanager
def calling(function: PoolFunction, name: str) -> Iterator[PoolCall]:
    """Yield the call, and name it in each `TrainerError` of the block."""
    if not (isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= MAX_NAME_BYTES):
        raise TrainerError(f"murmuration.{function}: the first argument is a name of 1 to {MAX_NAME_BYTES} bytes")
    call = PoolCall(function, str(name))
    is_first = call.name not in _inputs
    try:
        yield call
    except (TrainerError, OverflowError, UnicodeError, RecursionError) as error:  # the others: of the encoding
        if is_first:
            _inputs.pop(call.name, None)
        raise TrainerError(f"murmuration.{call}: {error}") from None


def check_size(size_bytes: int) -> None:
    """Raise `TrainerError` if a site's value is too large."""
    if size_bytes > MAX_VALUE_BYTES:
        raise TrainerError(f"the value has {size_bytes:,} bytes, but the limit is {MAX_VALUE_BYTES // 10**6} MB")


def check_no_local_results() -> None:
    """Raise `TrainerError` if this process of a swarm's member has had results without the swarm."""
    if _local_calls:
        raise TrainerError(
            f"murmuration.{_local_calls[0]} has used only this machine's data; on several machines, "
            f"call it after torch.distributed.init_process_group, and let a launcher pass on {POOL_VARIABLE}"
        )


def result_of(call: PoolCall, value: bytes, *, form: str, content: str) -> bytes:
    """Return the encoded result. `form` must be equal at all sites, and `content` describes `value` for the log."""
    check_size(len(value))
    request = PoolRequest(replace(call, form=_shortened(form)), value, content)
    if is_distributed() and get_worker_info() is None:
        answer = _answer_for_all_ranks(request)
    else:
        rank = next((os.environ[name] for name in ("RANK", "LOCAL_RANK", "SLURM_PROCID") if name in os.environ), "0")
        answer = _answer(replace(request, rank=rank))
    if answer.error:
        raise TrainerError(answer.error)
    return answer.value


def _shortened(form: str) -> str:
    plain = form.encode("unicode_escape")
    end = f"... (hash {zlib.crc32(plain):08x})"
    return plain.decode() if len(plain) <= MAX_FORM else plain.decode()[: MAX_FORM - len(end)] + end


def _answer(request: PoolRequest) -> PoolAnswer:
    stamp = input_stamp(request.call.function, request.value)
    is_reused = _inputs.setdefault(request.call.name, stamp) != stamp
    is_reused &= request.call.function != "pooled_categories"  # that call checks that the result has all its values
    if path := os.environ.get(POOL_VARIABLE):
        return request_result(path, replace(request, is_reused=is_reused))
    if any(name.startswith(MODULE) for name in running_modules()):
        return PoolAnswer(error="only a training script can pool values; use constants in a task's Python file")
    if is_reused:  # the local result is right
        warnings.warn(f"murmuration.{request.call} {FIRST_RESULT}", stacklevel=5)
    _local_calls[:] = [request.call]
    return PoolAnswer(combined(request.call.function, [request.value]))


def _answer_for_all_ranks(own: PoolRequest) -> PoolAnswer:
    requests, answers = [own] * dist.get_world_size(), [PoolAnswer()]
    group = new_gloo_group(timeout=timedelta(days=365))  # the other sites may start much later
    with own_defaults():
        dist.all_gather_object(requests, own, group=group)
        if dist.get_rank() == 0:
            try:
                answers = [_answer(request_of_site(requests))]
            except TrainerError as error:
                answers = [PoolAnswer(error=str(error))]
        dist.broadcast_object_list(answers, 0, group=group)
    dist.destroy_process_group(group)
    return answers[0]


def request_of_site(requests: Sequence[PoolRequest]) -> PoolRequest:
    """Join the requests of a site's ranks. Ranks with the same data count once. Raises `TrainerError`."""
    first = max(requests, key=lambda request: request.call.form)
    call = first.call
    if other := next((request.call for request in requests if not request.call.fits(call)), None):
        raise TrainerError(f"one rank calls {call.with_form}, but another calls {other.with_form}")
    values = {input_stamp(call.function, request.value): request.value for request in requests}
    if len(values) == 1:
        return first
    if call.function == "all_gather":
        raise TrainerError("the ranks have different values; pass the value of the whole site at each rank")
    value = combined(call.function, list(values.values()))
    check_size(len(value))
    return PoolRequest(call, value, f"{first.content}, joined with those of the other ranks")
