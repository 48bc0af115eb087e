"""The kernels of the pretend GPU, and what it counts. `tests/gpu/__init__.py` describes its use.

Each kernel checks its arguments as the real device does, and lets the CPU's kernel compute on the same bytes.
`counts` has the kernels, the waits for the device, and the bytes copied; `waits` has the lines that waited.
"""

import collections
import ctypes
import functools
import os
import sys
import types
import warnings

import torch
from torch.utils._pytree import tree_leaves, tree_map

DEVICE = torch.device(os.environ["PRETEND_GPU"])
KIND = DEVICE.type
_native = ctypes.CDLL(os.environ["PRETEND_GPU_LIBRARY"])
used, peak, limit = (ctypes.c_int64.in_dll(_native, f"card_{name}") for name in ("used", "peak", "limit"))
limit.value = int(os.environ.get("PRETEND_GPU_MB", 0)) << 20
counts, waits = collections.Counter(), collections.Counter()

_CPU = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_KEYS = ("CPU", KIND.upper())  # a build for CUDA has further kernels, which need a real card
_VIEWS = {"view", "as_strided", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "set_", "is_set_to"}
_WHOLE = ("copy_", "convolution", "convolution_backward", "native_layer_norm", "native_group_norm")
_LOOK_UPS = {"index", "_index_put_impl_"}
_WAITING = {"_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique2", "bincount"}
_PRODUCTS = {"mm", "bmm", "addmm", "mv", "addmv", "dot", "baddbmm"}
_NOT_ON_GPUS = ("mkldnn", "_for_cpu", "_fused_sdp", "sparse", "quantiz", "pin")


def _is_on_card(value):
    return isinstance(value, torch.Tensor) and value.device.type == KIND


def _use(index=None):
    """Fail if the card `index`, or else this thread's current card, is not ours."""
    index = _native.card_current() if index is None else index
    if index != DEVICE.index:
        raise AssertionError(f"{KIND}:{index} was used, which belongs to another program")


def _wait():
    counts["waits"] += 1
    frame = sys._getframe()
    while frame.f_back and (frame.f_code.co_filename == __file__ or "/torch/" in frame.f_code.co_filename):
        frame = frame.f_back
    waits[f"{frame.f_code.co_filename}:{frame.f_lineno}"] += 1


def _check(op, name, args, named, written):
    tensors = [value for value in tree_leaves((args, named)) if isinstance(value, torch.Tensor)]
    counts["kernels"] += not name.startswith("empty")
    if name == "copy_":
        if args[0].device != args[1].device:
            counts["bytes up" if _is_on_card(args[0]) else "bytes down"] += args[0].nbytes
            if args[0].numel() and not (args[2:] and args[2]):  # a blocking copy waits, in both directions
                _wait()
        elif args[0].data_ptr() != args[1].data_ptr():
            counts["bytes within"] += args[0].nbytes
        return
    if name in _WAITING:
        _wait()
    if any(isinstance(value, torch.Generator) for value in (*args, *named.values())):
        raise RuntimeError(f"Expected a '{KIND}' device type for generator but found 'cpu' ({op})")
    if name in _LOOK_UPS and _is_on_card(args[0]):  # indices may be on the CPU
        tensors = [value for value in tensors if not any(value is index for index in args[1])]
    if any(t.is_cpu and (t.ndim or name == "cat" or any(t is one for one in written)) for t in tensors):
        raise RuntimeError(f"Expected all tensors to be on the same device, but found {DEVICE} and cpu! ({op})")
    if KIND == "cuda" and name in _PRODUCTS and not (tensors[0].is_floating_point() or tensors[0].is_complex()):
        raise NotImplementedError(f'"{name}_cuda" not implemented for {tensors[0].dtype}')


def _to_host(value):
    if _is_on_card(value):
        return torch.ops.card.on_host(value) if value.numel() else torch.empty(value.shape, dtype=value.dtype)
    if isinstance(value, torch.device):
        if value.type == KIND:
            _use(value.index)
        return torch.device("cpu")
    return value


def _to_card(value):
    if not isinstance(value, torch.Tensor):
        return value
    if KIND == "mps" and value.dtype in (torch.float64, torch.complex128):
        raise TypeError("Cannot convert a MPS Tensor to float64 dtype as the MPS framework doesn't support float64.")
    return torch.ops.card.to_card(value)


def _kernel(op, name, *args, **named):
    if name in _VIEWS:
        return op.redispatch(_CPU, *args, **named)
    if name == "resize_":
        return args[0] if list(args[0].shape) == args[1] else args[0].set_(args[0].new_empty(args[1]))
    slots = op._schema.arguments
    given = dict(zip((one.name for one in slots), args, strict=False)) | named
    written = [given[one.name] for one in slots if one.alias_info and one.alias_info.is_write]
    _check(op, name, args, named, written)
    with torch._C._AutoDispatchBelowADInplaceOrView(), torch._C._DisableAutocast():
        hosted = {key: tree_map(_to_host, value) for key, value in given.items()}
        has_number = any(str(one.type) == "Tensor" and isinstance(given.get(one.name), int | float) for one in slots)
        call = op.overloadpacket if has_number else op  # the packet finds the overload for a plain number
        found = call(*list(hosted.values())[: len(args)], **{key: hosted[key] for key in named})
        if not written:
            return tree_map(_to_card, found)
        for key, tensor in given.items():
            if _is_on_card(tensor) and not tensor.numel() and hosted[key].shape != tensor.shape:  # `out` was resized
                tensor.set_(_to_card(hosted[key]))
    returns = op._schema.returns
    if returns and not returns[0].alias_info:
        return tree_map(_to_card, found)
    return None if not returns else written[0] if len(returns) == 1 else tuple(written[-len(returns) :])


_library = torch.library.Library("aten", "IMPL")
with warnings.catch_warnings(action="ignore"):
    for _full in torch._C._dispatch_get_all_op_names():
        _space, _, _rest = _full.partition("::")
        _name, _, _overload = _rest.partition(".")
        if _space != "aten" or any(word in _name for word in _NOT_ON_GPUS):
            continue
        if _rest in _WHOLE or any(torch._C._dispatch_has_kernel_for_dispatch_key(_full, key) for key in _KEYS):
            _op = getattr(getattr(torch.ops.aten, _name), _overload or "default")
            _library.impl(_op, functools.partial(_kernel, _op, _name), KIND.upper())


def _attention(query, key, value, attn_mask=None, *args, **named):
    """torch would ask a real card for its kernel of attention."""
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = query.new_zeros(attn_mask.shape).masked_fill(~attn_mask, -torch.inf)
    return torch.ops.aten._scaled_dot_product_attention_math(query, key, value, attn_mask, *args, **named)[0]


def _lstm_cell(input_gates, hidden_gates, cell, *biases):
    """A CPU build lacks this kernel."""
    gates = sum((bias for bias in biases if bias is not None), input_gates + hidden_gates)
    entering, kept, new, leaving = gates.chunk(4, dim=1)
    cell = kept.sigmoid() * cell + entering.sigmoid() * new.tanh()
    return leaving.sigmoid() * cell.tanh(), cell, gates


for _key in (KIND.upper(), f"Autograd{KIND.upper()}"):
    with warnings.catch_warnings(action="ignore"):
        _library.impl("_thnn_fused_lstm_cell", _lstm_cell, _key)
        _library.impl("scaled_dot_product_attention", _attention, _key)


def _has_bfloat16(*_, **__):
    _use()
    return os.environ.get("PRETEND_GPU_BF16") != "0"


def _set_current(device):
    _native.card_set_current(device if isinstance(device, int) else torch.device(device).index or 0)


def _exchange_current(index):
    before = _native.card_current()
    if index >= 0:
        _set_current(index)
    return before


def _pinned(tensor):
    _use()
    if not tensor.is_cpu or tensor.layout != torch.strided:
        raise RuntimeError(f"cannot pin '{tensor.type()}' only dense CPU tensors can be pinned")
    return tensor


def _refuse_backward(_gradient):
    raise RuntimeError("cudnn RNN backward can only be called in training mode")


def _as_in_cudnn(forward):
    """Return the forward pass of a recurrent layer that has no backward pass in evaluation mode."""

    @functools.wraps(forward)
    def checked(layer, *args, **named):
        result = forward(layer, *args, **named)
        for output in () if layer.training else tree_leaves(result):
            if _is_on_card(output) and output.requires_grad:
                output.register_hook(_refuse_backward)
        return result

    return checked


def _reset_peak(*_):
    peak.value = used.value


def _cloned(storage):
    """A CPU build cannot make a bare storage on a GPU."""
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage).clone().untyped_storage()


_event = types.SimpleNamespace(synchronize=_wait)
_ANSWERS = {
    "is_available": True,
    "is_initialized": True,
    "device_count": DEVICE.index + 1,
    "_lazy_init": None,
    "is_current_stream_capturing": False,
    "get_device_capability": (8, 0),
    "get_device_name": "pretend",
    "empty_cache": None,
    "get_device_properties": types.SimpleNamespace(name="pretend", total_memory=limit.value or 16 << 30, has_fp64=True),
    "current_stream": types.SimpleNamespace(record_event=lambda: _event),
    "manual_seed": None,  # random numbers are those of the CPU
    "manual_seed_all": None,
    "set_rng_state": None,
    "get_rng_state": torch.zeros(16, dtype=torch.uint8),
}
_FUNCTIONS = {
    "is_bf16_supported": _has_bfloat16,
    "current_device": lambda: _native.card_current(),
    "set_device": _set_current,
    "_exchange_device": _exchange_current,
    "_maybe_exchange_device": _exchange_current,
    "synchronize": lambda *_: _wait(),
    "max_memory_allocated": lambda *_: peak.value,
    "mem_get_info": lambda *_: ((limit.value or 16 << 30) - used.value, limit.value or 16 << 30),
    "reset_peak_memory_stats": _reset_peak,
}
for _name, _answer in _ANSWERS.items():
    setattr(getattr(torch, KIND), _name, lambda *_, _answer=_answer, **__: _answer)
for _name, _function in _FUNCTIONS.items():
    setattr(getattr(torch, KIND), _name, _function)
torch.accelerator.set_device_index = _set_current
torch._C._cuda_getCurrentRawStream = lambda _: 0  # bitsandbytes looks it up when it is imported
torch.Tensor.pin_memory = _pinned
torch.UntypedStorage.clone = _cloned
for _layer in (torch.nn.LSTM, torch.nn.GRU, torch.nn.RNN) if KIND == "cuda" else ():
    _layer.forward = _as_in_cudnn(_layer.forward)
