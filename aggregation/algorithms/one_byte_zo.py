"""One byte per gradient: peers send the slope along a random direction, and receivers redraw it from a seed.

An *entry* is the seed of one step's directions and one byte for each direction. The model is x_0 plus the steps of all
known entries. The entries form a grow-only set, so their order, duplicates and senders do not matter.

A message contains the newest M entries that its sender knows, from any author. Seeds grow with the round, so all peers
agree on which entries are newest. Older entries form the *past*. They are part of the model and can no longer be
distinguished, so a peer ignores entries older than the newest one of its past. Of its past, a peer keeps the count and
the sum of the seeds. If two pasts agree up to the later of their ends, then the messages contain everything that either
peer lacks.

A node that joins late, or was offline for more than M entries, sees a different past. It then waits for a message with
a model, which one of `model_every` exchanges includes. It adopts the sender's model, past and entries, and adds the
entries that only it has. Until then it creates no entries, because their slopes belong to a model that no other peer
has. The past with more entries wins, so the work of a small isolated group may be lost.
"""

from collections.abc import Mapping
from typing import Annotated, NamedTuple

import msgspec

from aggregation.algorithms.base import Algorithm
from aggregation.errors import ConditionError, NeedsError
from aggregation.lazy_torch import Tensor, torch
from aggregation.mixers.base import Mixer
from aggregation.neighbourhood import Ctx, Inbox, block
from aggregation.seeding import rng
from aggregation.steps import step_traits
from aggregation.steps.variants import SEED, SLOPES, directions
from aggregation.store import Channel, Delivery, Store
from topology.parameters import Parameters
from topology.registry import ComponentSpec
from topology.traits import Trait, Traits

# B nodes, K directions of an entry, S slots, M remembered entries, E = 1 + K, R different entries, D entries of x

KNOWN, PAST, IS_BEHIND = "one-byte-zo.known", "one-byte-zo.past", "one-byte-zo.is_behind"
PER_E, MIDDLE = 16, 64
"""The slope code is logarithmic: `PER_E` codes per factor e, and the code `MIDDLE` means 1."""
SEED_BYTES = 8
UNITS = 2.0**24
"""Whole numbers up to this one are exact in float32."""


class _Received(NamedTuple):
    """The contents of the slots, int64: entries [B, S, M, E], newest first, and pasts [B, S, 3].

    A past is the seed of its newest entry, the number of entries, and the sum of their seeds modulo 2⁶⁴.
    """

    entries: Tensor
    past: Tensor


class OneByteZO(Algorithm):
    """Apply the zeroth-order steps of all peers, each sent as a seed and one byte per direction.

        x = x_0 − u · Σ_entries [η/(K u) Σ_k p̂_k z_k(seed)],   u = 2⁻²⁴ · range      [·] to a whole number
        p̂ = ± exp((c − 64)/16),   c = 64 + [16 ln |p|] in 1 .. 127;   the byte is the sign and c;   0 for |p| too small

    p and the seed come from the local step `zeroth-order`, which this algorithm requires. Each step becomes an entry.
    The entry moves x, not the step's learning rate, and p is rounded by at most 3.2 % for |p| from 0.019 to 51. `lr` is
    the weight of one entry, so with n peers a round moves x by n·η mean estimates.

    Nodes that apply the same entries to the same x_0 have the same model **to the bit**, in any order. The reason is
    that multiples of u add exactly while all |x| are below `range`. The seed decides whether to round up or down, so
    steps smaller than u count on average. All peers need the same x_0, η, K and version of torch. Running statistics
    stay local.

    A message contains the newest `remembered` entries that a peer knows, from any author. So lost messages do no harm,
    and any connected graph works, with one hop per exchange. Exchanges after the last round (`merge` of protocol
    `rounds`) deliver the last entries to all peers. A peer that lacks older entries copies a model. There is no defence
    against attackers, so one peer's bad bytes change all models.
    Channels: entries, M·(8 + K) + 24 bytes, and x in one of `model_every` exchanges, both LATEST. Cost: O(K·D) per
    entry, and no state of the size of a model.
    Source: [Zelikman, Huang, Liang, Haber & Goodman 2023, Just One Byte (per gradient): A Note on Low-Bandwidth
    Decentralized Language Model Finetuning Using Shared Randomness]; its code sums float32 and sends nine bits.
    """

    traits = frozenset({Trait.COMMON_START, Trait.NO_MEAN})

    class Config(Parameters, frozen=True):
        lr: Annotated[float, msgspec.Meta(gt=0, le=10)] = 0.01
        """η of one entry. Larger: faster, noisier; falls with peers and D/K."""
        directions: Annotated[int, msgspec.Meta(ge=1, le=4096)] = 8
        """K, the same as in the local step. More: less noise, more bytes."""
        remembered: Annotated[int, msgspec.Meta(ge=1, le=1_000_000)] = 256
        """M, entries that peers remember and forward. One of n peers may miss M/n rounds. Larger: larger messages. Use
        at least twice the entries that all peers create while one entry crosses the graph."""
        model_every: Annotated[int, msgspec.Meta(ge=2, le=1_000_000)] = 100
        """Period, in exchanges, of messages that include the model, for peers that lack more than M entries. Larger:
        less traffic, but those peers wait longer."""
        range: Annotated[float, msgspec.Meta(gt=0, le=1e6)] = 16.0
        """Upper bound on the magnitude of all parameters. Larger: coarser steps, of 2⁻²⁴ times this."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self._unit = config.range / UNITS

    @property
    def channels(self) -> tuple[Channel, ...]:
        width = self.config.remembered * (SEED_BYTES + self.config.directions) + 3 * SEED_BYTES
        return (
            Channel("x", Delivery.LATEST, lambda space: space.width, every=self.config.model_every),
            Channel("entries", Delivery.LATEST, lambda _: width, dtype="u8", codec=False),
        )

    def require(self, step: ComponentSpec, outer: ComponentSpec | None, recorded: Traits | None = None) -> None:
        directions = step.params.get("directions", type(self.config)().directions)
        if Trait.SLOPES not in step_traits(step, recorded) or directions != self.config.directions:
            raise ConditionError(
                "one-byte-zo sends the slopes of zeroth-order steps: set method.step ="
                f' {{ name = "zeroth-order", directions = {self.config.directions} }}'
            )
        if outer is not None:
            raise ConditionError("one-byte-zo moves models by entries alone: leave method.outer out")

    def init(self, st: Store, ctx: Ctx) -> None:
        x_BD, config = st["x"], self.config
        largest = max((float(x_BD[:, span].abs().max()) for span in ctx.space.trained if len(x_BD)), default=0.0)
        if largest >= config.range:
            raise ConditionError(
                f"the model has entries up to {largest:.3g}: set method.algorithm.range above, it is {config.range:g}"
            )
        st[KNOWN] = torch.zeros(len(x_BD), config.remembered, 1 + config.directions, dtype=torch.int64)
        st[PAST] = torch.zeros(len(x_BD), 3, dtype=torch.int64)
        st[IS_BEHIND] = torch.zeros(len(x_BD), dtype=torch.bool)

    def direction(self, st: Store, g: Tensor, ctx: Ctx) -> Tensor:
        """Turn the step into an entry and apply it as all other peers will. The local step then has nothing to add."""
        if SLOPES not in st:
            raise NeedsError("one-byte-zo sends the slopes of the local step `zeroth-order`, but another step is set")
        if st[SLOPES].shape[1] != self.config.directions:
            raise ConditionError(
                f"directions must be those of the local step, {st[SLOPES].shape[1]}; got {self.config.directions}"
            )
        made_BE = torch.cat([st[SEED][:, None], encoded(st[SLOPES])], dim=1).cpu()
        self._learn(st, made_BE.masked_fill(st[IS_BEHIND].cpu()[:, None], 0)[:, None], ctx)
        return g.new_zeros(g.shape)

    def outbox(self, st: Store, ctx: Ctx, k_out: Tensor) -> dict[str, Tensor]:
        past_BW, known_BME = _bytes(st[PAST]), st[KNOWN].cpu()
        slopes_BW = known_BME[:, :, 1:].to(torch.uint8).flatten(1)
        return {"x": st["x"], "entries": torch.cat([past_BW, _bytes(known_BME[:, :, 0]), slopes_BW], dim=1)}

    def mix(self, st: Store, inbox: Inbox, mixers: Mapping[str, Mixer], ctx: Ctx) -> None:
        """Apply new entries. Copy a neighbour's model if its entries cannot close the gap."""
        if not inbox.meta.ok.shape[1]:
            return
        received, x = self._read(inbox), inbox.channels["x"]
        knows_more_BS = self._know_more(st, received)
        has_model_BS = torch.stack(
            [x.slot(s, slice(0, 1), torch.device("cpu"))[:, 0].isfinite() for s in range(x.shape[1])], dim=1
        )
        number_BS = received.past[:, :, 1] + (received.entries[:, :, :, 0] > 0).sum(dim=2)
        best_B = number_BS.masked_fill(~(knows_more_BS & has_model_BS), -1).argmax(dim=1)
        rows = torch.arange(len(best_B))
        follows_B = (knows_more_BS & has_model_BS)[rows, best_B]
        own_BME = st[KNOWN].cpu().clone()
        for slot in sorted(set(best_B[follows_B].tolist())):
            who = (follows_B & (best_B == slot)).nonzero()[:, 0]
            for span in ctx.space.trained:
                theirs = x.rows(who).slot(slot, span, st["x"].device)
                st["x"][who.to(st["x"].device), span] = theirs.to(st["x"].dtype)
            st[KNOWN][who] = received.entries[who, slot].to(st[KNOWN])
            st[PAST][who] = received.past[who, slot].to(st[PAST])
        self._learn(st, torch.cat([own_BME, received.entries.flatten(1, 2)], dim=1), ctx)
        st[IS_BEHIND] = self._know_more(st, received).any(dim=1).to(st[IS_BEHIND].device)

    def _read(self, inbox: Inbox) -> _Received:
        """Parse the slots. Empty slots give zeros."""

        values = block(inbox.channels["entries"], slice(None), torch.device("cpu"))
        bytes_BSW = values.masked_fill(~inbox.meta.ok.cpu()[:, :, None], 0).to(torch.uint8)
        b, s, _ = bytes_BSW.shape
        m, k = self.config.remembered, self.config.directions
        past, seeds, slopes = torch.split(bytes_BSW, [3 * SEED_BYTES, m * SEED_BYTES, m * k], dim=2)
        entries = torch.cat([_numbers(seeds)[:, :, :, None], slopes.long().view(b, s, m, k)], dim=3)
        return _Received(entries, _numbers(past))

    def _know_more(self, st: Store, received: _Received) -> Tensor:
        """Return which slots have a different and longer past than the node, bool [B, S]."""
        own_BM, own_B3 = st[KNOWN][:, :, 0].cpu(), st[PAST].cpu()
        until_BS = received.past[:, :, 0].maximum(own_B3[:, :1])
        theirs = _up_to(until_BS, received.entries[:, :, :, 0], received.past)
        ours = _up_to(until_BS, own_BM[:, None], own_B3[:, None])
        return (theirs[0] > ours[0]) | ((theirs[0] == ours[0]) & (theirs[1] > ours[1]))

    def _learn(self, st: Store, entries_BSE: Tensor, ctx: Ctx) -> None:
        """Apply those of the entries that are new, and keep the newest M."""
        m, past_B3 = self.config.remembered, st[PAST].cpu()
        is_old_BS = entries_BSE[:, :, 0] <= past_B3[:, :1]
        recent_BSE = entries_BSE.masked_fill(is_old_BS[:, :, None], 0)
        all_BSE = torch.cat([st[KNOWN].cpu(), recent_BSE], dim=1)
        order_BS = (
            all_BSE[:, :, 0].sort(dim=1, descending=True, stable=True).indices
        )  # stable: known entries come first
        all_BSE = all_BSE.gather(1, order_BS[:, :, None].expand_as(all_BSE))
        seeds_BS = all_BSE[:, :, 0]
        is_first_BS = seeds_BS > 0
        is_first_BS[:, 1:] &= seeds_BS[:, 1:] != seeds_BS[:, :-1]
        self._apply(st, all_BSE, is_first_BS & (order_BS >= m), ctx)
        place_BS = is_first_BS.cumsum(dim=1) - 1
        is_kept_BS, is_past_BS = is_first_BS & (place_BS < m), is_first_BS & (place_BS >= m)
        known_BME = torch.zeros_like(all_BSE[:, :m])
        rows, slots = is_kept_BS.nonzero(as_tuple=True)
        known_BME[rows, place_BS[rows, slots]] = all_BSE[rows, slots]
        st[KNOWN] = known_BME.to(st[KNOWN].device)
        gone_BS = seeds_BS.masked_fill(~is_past_BS, 0)
        past_B3 = torch.stack(
            [
                past_B3[:, 0].maximum(gone_BS.amax(dim=1)),
                past_B3[:, 1] + is_past_BS.sum(dim=1),
                past_B3[:, 2] + gone_BS.sum(dim=1),
            ],
            dim=1,
        )
        st[PAST] = past_B3.to(st[PAST].device)

    def _apply(self, st: Store, entries_BSE: Tensor, is_new_BS: Tensor, ctx: Ctx) -> None:
        rows, slots = is_new_BS.nonzero(as_tuple=True)
        if not len(rows):
            return
        entries_RE, which = torch.unique(entries_BSE[rows, slots], dim=0, return_inverse=True)
        x_BD = st["x"]
        worth_BD = torch.zeros(x_BD.shape, dtype=torch.float64)
        for number, entry_E in enumerate(entries_RE):
            worth_BD[rows[which == number]] += self._worth(entry_E, x_BD.shape[1])
        moved = torch.tensor(sorted(set(rows.tolist())))
        for span in ctx.space.trained:
            before = x_BD[moved.to(x_BD.device), span].cpu().double()
            after = ((before / self._unit).round() - worth_BD[moved, span]) * self._unit
            x_BD[moved.to(x_BD.device), span] = after.to(x_BD)

    def _worth(self, entry_E: Tensor, width: int) -> Tensor:
        """Return η/(K u) Σ_k p̂_k z_k of an entry, whole numbers in float64 [D]."""

        seed, slopes_K = int(entry_E[0]), decoded(entry_E[1:])
        total_D = torch.zeros(width, dtype=torch.float64)
        for k in slopes_K.nonzero()[:, 0].tolist():
            total_D += slopes_K[k] * directions([seed], k, width)[0].double()
        total_D *= self.config.lr / self.config.directions / self._unit
        return (total_D + torch.rand(width, generator=rng(seed, "directions", 0, 0, "rounding"))).floor()


def _up_to(until_BS: Tensor, seeds_BSM: Tensor, past_BS3: Tensor) -> tuple[Tensor, Tensor]:
    """Return the number of entries with seeds up to `until`, and the sum of those seeds, int64 [B, S] each."""
    is_before_BSM = (seeds_BSM <= until_BS[:, :, None]) & (seeds_BSM > 0)
    number_BS = past_BS3[:, :, 1] + is_before_BSM.sum(dim=2)
    return number_BS, past_BS3[:, :, 2] + seeds_BSM.masked_fill(~is_before_BSM, 0).sum(dim=2)


def _bytes(numbers: Tensor) -> Tensor:
    """Return int64 [B, N] as bytes, uint8 [B, 8 N]."""
    return numbers.cpu().contiguous().view(torch.uint8)


def _numbers(values: Tensor) -> Tensor:
    """Return bytes [..., 8 N] as int64 [..., N]."""
    return values.contiguous().view(torch.int64)


def encoded(slopes: Tensor) -> Tensor:
    """Return each slope as a byte, 0 .. 255 in int64: the sign in the highest bit, then the code of the size."""
    code = torch.round(PER_E * slopes.double().abs().log() + MIDDLE).nan_to_num(0.0).clamp(0, 2 * MIDDLE - 1).long()
    return code + 2 * MIDDLE * ((slopes < 0) & (code > 0)).long()


def decoded(byte: Tensor) -> Tensor:
    """Return the slopes that `encoded` wrote as bytes, float64."""
    byte = byte.clamp(0, 4 * MIDDLE - 1)
    code = byte % (2 * MIDDLE)
    size = ((code - MIDDLE).double() / PER_E).exp().masked_fill(code == 0, 0.0)
    return size * (1.0 - 2.0 * (byte >= 2 * MIDDLE).double())
