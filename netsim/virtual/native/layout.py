"""Which perceptrons `player.c` can compute, and how it stores them."""

import ctypes
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from netsim.virtual.cohorts.base import StackedCohort
from netsim.virtual.stacked.perceptron import StackedPerceptron

UNITS = 16  # layer widths are rounded up to a multiple of this, as in C


class NativeLayer(NamedTuple):
    """A linear layer with biases: its size, and the offsets of its parameters in a model."""

    num_in: int
    num_out: int
    weight: int
    bias: int


class RowLayer(ctypes.Structure):
    """The struct `layer`."""

    _fields_ = (
        ("num_in", ctypes.c_int32),
        ("num_out", ctypes.c_int32),
        ("weight", ctypes.c_int64),
        ("bias", ctypes.c_int64),
    )


class Player(ctypes.Structure):
    """The struct `player`."""

    _fields_ = (
        ("models", ctypes.c_void_p),
        ("size", ctypes.c_void_p),
        ("stride", ctypes.c_int64),
        ("layers", ctypes.c_void_p),
        ("inputs", ctypes.c_void_p),
        ("targets", ctypes.c_void_p),
        ("shares", ctypes.c_void_p),
        ("first_share", ctypes.c_void_p),
        ("names", ctypes.c_void_p),
        ("first_name", ctypes.c_void_p),
        ("num_steps", ctypes.c_void_p),
        ("rates", ctypes.c_void_p),
        ("losses", ctypes.c_void_p),
        ("momentum", ctypes.c_double),
        ("max_growth", ctypes.c_double),
        ("decay", ctypes.c_double),
        ("velocities", ctypes.c_void_p),
        ("publics", ctypes.c_void_p),
        ("public_size", ctypes.c_void_p),
        ("gamma", ctypes.c_double),
        ("masses", ctypes.c_void_p),
        ("trained", ctypes.c_void_p),
        ("num_refused", ctypes.c_int64),
        ("num_layers", ctypes.c_int32),
        ("batch_size", ctypes.c_int32),
        ("is_uniform", ctypes.c_int32),
        ("num_sent", ctypes.c_int32),
    )


def native_layers(cohort: StackedCohort) -> list[NativeLayer] | None:
    """Return the layers of a perceptron with ReLU and cross-entropy, or None for any other task."""
    model, data = cohort.model, cohort.train_set
    if not isinstance(model, StackedPerceptron) or not model.descends_on(data):
        return None
    *hidden, last = model.layers
    if any(layer.activation != "relu" for layer in hidden) or last.activation:
        return None
    found = []
    for layer in model.layers:
        if layer.bias is None:
            return None
        num_out, num_in = layer.weight.shape
        found.append(NativeLayer(num_in, num_out, layer.weight.span.start, layer.bias.span.start))
    return found


def row_layout(layers: Sequence[NativeLayer]) -> tuple[Tensor, int, list[RowLayer]]:
    """Return the index of each model entry in a row, the length of a row, and the layers with their offsets in it.

    The first layer is ordered by inputs. Later layers are ordered by outputs, padded to an even number.
    """
    places = torch.zeros(sum((layer.num_in + 1) * layer.num_out for layer in layers), dtype=torch.int64)
    own: list[RowLayer] = []
    end = num_before = 0
    for layer in layers:
        num_in, num_out, weight, bias = layer
        out, into = torch.arange(num_out)[:, None], torch.arange(num_in)
        width = _filled(num_out)
        if not own:
            found, size = end + into * width + out, num_in * width
        else:
            found, size = end + out * num_before + into, (num_out + num_out % 2) * num_before
        places[weight : weight + num_in * num_out] = found.reshape(-1)
        places[bias : bias + num_out] = end + size + torch.arange(num_out)
        own.append(RowLayer(num_in, num_out, end, end + size))
        end, num_before = end + size + width, width
    return places, _filled(end), own


def _filled(num: int) -> int:
    return -(-num // UNITS) * UNITS
