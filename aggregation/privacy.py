"""Differential privacy for one device: the Gaussian mechanism clips the update of each round and adds noise.

    x ← x₀ + Δ · min(1, C / ‖Δ‖) + N(0, (zC)² I),   Δ = x − x₀

x₀ is the model before the local steps, C the bound (`clip`), and z the noise in units of C. The mechanism changes the
local model itself, not a copy for sending. So codecs, mixing and later rounds reveal nothing more about the data.
Running statistics keep their previous values.

A peer that knew the noise could subtract it. So the noise is derived from a secret of the device and from the update.
Repeating the same steps after a crash gives the same message. Different steps never reuse noise, because two such
messages would reveal their difference.

Two data sets can differ by 2C in Δ, so the noise is z/2 times the sensitivity (`NOISE_PER_DISTANCE`).
Sources: [Dwork & Roth 2014, The Algorithmic Foundations of Differential Privacy, Appendix A]; clipping of whole rounds:
[McMahan et al. 2018, Learning Differentially Private Recurrent Language Models].
"""

import hashlib
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from numpy.typing import NDArray

from aggregation.lazy_torch import Tensor, torch
from aggregation.neighbourhood import Ctx
from aggregation.param_space import ParamSpace

# B nodes, D entries of the model

NOISE_PER_DISTANCE = 0.5
GENERATOR = b"aes-box-muller"  # a part of each message's hash, because a repeat with other noise must count again
PIECE_ENTRIES = 1 << 20
CACHED_ENTRIES = 1 << 15  # of a piece of noise, which stays in the processor's cache


class GaussianMechanism(NamedTuple):
    """The parameters of the mechanism. `secret` has at most 64 bytes and never leaves the device."""

    clip: float
    noise: float
    secret: bytes = b""

    def hide(self, x0_BD: Tensor, x_BD: Tensor, ctx: Ctx, rows: Sequence[int]) -> list[bytes]:
        """Clip and add noise to `rows` of `x_BD`, in place. Return a hash for each, equal for equal messages.

        Cost: 2 passes over D in float64, a piece at a time, on the CPU.
        """
        return [self._hide(x0_BD[row], x_BD[row], ctx.space, _public_part(ctx, row)) for row in rows]

    def _hide(self, x0_D: Tensor, x_D: Tensor, space: ParamSpace, public: bytes) -> bytes:
        steps, squares = hashlib.blake2b(public, digest_size=32, person=GENERATOR), []
        for piece in _chunks(space.trained):
            before, after = _float64(x0_D[piece]), _float64(x_D[piece])
            squares.append(float(np.square(after - before).sum()))
            steps.update(before.data)
            steps.update(after.data)
        length = math.sqrt(math.fsum(squares))
        factor = min(1.0, self.clip / length) if length else 1.0
        source = steps.digest() if self.secret else public  # simulated peers have no secret, so their noise repeats
        seed = hashlib.blake2b(source, key=self.secret, person=b"privacy/noise/1").digest()
        for number, piece in enumerate(_chunks(space.trained)):
            before, after = _float64(x0_D[piece]), _float64(x_D[piece])
            noise = normal(seed + number.to_bytes(8), len(before))
            hidden = before + (after - before) * factor + noise * (self.noise * self.clip)
            x_D[piece] = torch.from_numpy(hidden).to(x_D.dtype)
        for still in space.untrained:
            x_D[still] = x0_D[still]
        return steps.digest()


def uniform(seed: bytes, count: int) -> NDArray[np.float64]:
    """Return `count` numbers in (0, 1], unpredictable without `seed`: SHAKE-256."""
    return _as_uniform(hashlib.shake_256(seed).digest(8 * count))


def normal(seed: bytes, count: int) -> NDArray[np.float64]:
    """Return `count` numbers from N(0, 1), unpredictable without `seed`.

    They are the Box-Muller transform of uniform numbers with 53 bits, from the keystream of AES-256 in counter mode.
    """
    keystream = Cipher(AES(hashlib.sha256(seed).digest()), CTR(bytes(16))).encryptor()
    pairs = np.empty(count + count % 2)
    zeros = memoryview(bytes(8 * min(len(pairs), CACHED_ENTRIES)))
    for start in range(0, len(pairs), CACHED_ENTRIES):
        piece = pairs[start : start + CACHED_ENTRIES]
        drawn = torch.from_numpy(_as_uniform(keystream.update(zeros[: piece.nbytes]))).view(2, -1)
        radius, angle = drawn[0].log_().mul_(-2.0).sqrt_(), drawn[1].mul_(math.tau)
        first, second = torch.from_numpy(piece).view(2, -1)
        torch.cos(angle, out=first).mul_(radius)
        torch.sin(angle, out=second).mul_(radius)
    return pairs[:count]


def _as_uniform(random_bytes: bytes) -> NDArray[np.float64]:
    whole = np.frombuffer(random_bytes, dtype="<u8") >> np.uint64(11)
    numbers = whole.view(np.int64).astype(np.float64)  # processors convert signed numbers faster
    numbers += 1.0
    numbers *= 2.0**-53
    return numbers


def _public_part(ctx: Ctx, row: int) -> bytes:
    return ctx.rng(row, "privacy").initial_seed().to_bytes(8, signed=False)


def _chunks(spans: Sequence[slice]) -> Iterator[slice]:
    for span in spans:
        for start in range(span.start, span.stop, PIECE_ENTRIES):
            yield slice(start, min(start + PIECE_ENTRIES, span.stop))


def _float64(values: Tensor) -> NDArray[np.float64]:
    return values.detach().cpu().numpy().astype(np.float64)
