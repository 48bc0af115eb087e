"""Decides after which step of a script a round ends. Imports torch.

All sites cover the same part of their rows in a round, so loops over epochs end together. That part is a whole number
of epochs, or an equal part of one. So an epoch always ends with a mix, and the script then validates a mixed model.

An epoch is a pass over `samples`, until any site's loop shows another length. All sites then have their *own epochs*.
They cover the same part of these in a round, and the typical epoch takes the place of the typical size.

A small site takes fewer steps and also has a smaller weight in the mean, so its size would count twice. It therefore
scales up its update, at most by the mean size of the sites divided by its own.
"""

import math
from itertools import accumulate
from typing import NamedTuple

from msgspec.structs import replace

from aggregation.sites import MAX_STEPS
from aggregation.step_counts.pacing import Pacing
from peer.config.protocols import traits_of
from peer.script.observer.batches import SampleCounter
from peer.script.observer.loaders import LoaderWatch, running_epochs
from peer.script.plan import why_not_counted
from peer.script.position.place import Place
from peer.script.script import Script
from peer.train.client.notices import ASSUMED_BATCHES, SCRIPT_FITTED
from peer.train.trainer.learner import Learner

CATCH_UP = 2  # a loop that is behind has rounds of up to this many times the usual length
LONGEST_TURN = 2  # relative to the shortest one, because a longer turn delays the correction of its piece
NOTICEABLE = 2  # the factor between the real and the assumed batches from which a notice names it


class _OwnEpochs(NamedTuple):
    """The steps of an epoch at this site and in the swarm. Both are 0 while they are unknown."""

    local: int
    typical: int
    is_shown: bool  # otherwise `local` is assumed


class RoundLength:
    """The steps of each round of `script`."""

    has_batches = True

    def __init__(self, learner: Learner, script: Script, counter: SampleCounter) -> None:
        self.some_have_ended = False  # the script of a neighbour
        self.counts_epochs = False  # the loop has shown that
        self.counts_steps = False  # the loop is over `swarm.range`
        self.shares_epochs = False  # the loop is over `swarm.epochs`, so no setting gives all sites the same steps
        self._learner = learner
        self._script = script
        self._counter = counter
        self.batch_size = script.batch_size
        self._epoch_steps = script.epoch_steps
        is_stated = script.batch_size or script.epoch_steps
        self._loaders = None if is_stated else LoaderWatch(script.samples, counter.num_processes)
        self._own: _OwnEpochs | None = None
        self._num_counted = 0  # steps of this process
        self._total = 0  # steps of the loop
        self._catches_up = False
        self._first = 0  # `_total` at the start of the round, or with pieces of the cycle
        self.turn = -1  # the rounds of this cycle before the current one
        self._first_of_turn = 0
        self._turn_ends = list(accumulate(_turn_lengths(learner)))

    def begin(self) -> None:
        """Start a round."""
        self.turn = (self.turn + 1) % self._learner.turns.count
        self._first_of_turn, self._catches_up = self._total, False
        if not self.turn:
            self._first = self._total
        if not self._num_counted and self.batch_size is None and self.has_batches:
            self._counter.start()

    def move_to(self, steps: int) -> None:
        """Note that the loop is at `steps`, because it may have resumed or skipped some."""
        shift = steps - self._total
        self._total += shift
        self._first_of_turn += shift
        self._first += 0 if self._catches_up else shift

    def catch_up(self, first: int, turn: int) -> None:
        """End this round where the swarm's does, whose cycle has begun at the step `first`."""
        self._first, self.turn, self._catches_up = first, turn, True

    def keep_up(self, first: int, turn: int) -> None:
        """Like `catch_up`, but a loop that is ahead keeps its rounds."""
        if first >= self._first:
            self.catch_up(first, turn)

    def note_epochs(self, place: Place, typical: int) -> None:
        """Read the length of an epoch from the loop's `place`. `typical` is as in `Directions`."""
        stated, self._own = self._script.epoch_steps, None
        if not (self.follows_rows and (stated or self.shares_epochs)):
            return
        if typical or self._is_no_pass(place):
            shown = self.shown_epoch(place)
            local = shown or place.mean_epoch or typical
            self._own = _OwnEpochs(local, typical or local, is_shown=bool(shown))

    def shown_epoch(self, place: Place) -> int:
        """Return the steps of an epoch as the script states them or as its loop has had them, or 0."""
        return self._script.epoch_steps or (place.mean_epoch if place.epoch_steps else 0)

    def _is_no_pass(self, place: Place) -> bool:
        """Return whether the loop's epoch differs from a pass by more than its last batch."""
        if self._script.epoch_steps and self.batch_size:
            return abs(self._script.epoch_steps - math.ceil(self._script.samples / self.batch_size)) > 1
        steps = self.known_epoch
        if not steps or self._num_counted == 1:  # the second step may correct the samples of a step
            return False
        if not place.epoch_steps:
            return place.steps - place.epoch_start > steps + 1
        return abs(place.epoch_steps - steps) > 1 and abs(place.mean_epoch - steps) > 1

    @property
    def has_own_epochs(self) -> bool:
        """Whether rounds follow an epoch that this loop has shown."""
        return self._own is not None and self._own.is_shown

    def end(self) -> None:
        """Note that the script takes no more steps."""
        self._counter.stop()

    def count(self, *, passes: int = 1) -> None:
        """Count a step, which has computed `passes` gradients of each batch."""
        self._total += 1
        self._num_counted += 1
        if not self.has_batches:
            return
        counted = self._counter.stop()
        seen = counted.samples // passes
        shown = self._loaders and self._loaders.after_step(self._num_counted, self._total, counted.batches // passes)
        if self._num_counted == 1:
            by_epoch = self._epoch_steps and math.ceil(self._script.samples / self._epoch_steps)
            self.batch_size = self.batch_size or seen or by_epoch or None
        is_news = self._num_counted == 1 or (shown and shown.batch_size != self.batch_size)
        if shown:
            self.batch_size, self._epoch_steps = shown
        if is_news:
            self._report()
        if self._is_counted and self._epoch_steps is None and not self._own:
            self._look_for_last_batch(seen, max(1, counted.batches // passes))

    @property
    def steps_of_turn(self) -> int:
        """The steps of this round."""
        ends = self._turn_ends
        cycles, turn = divmod(self.turn, len(ends))
        due = -(-self.steps * (cycles * ends[-1] + ends[turn]) // ends[-1])
        steps = max(0, self._first + due - self._first_of_turn)
        return min(steps, CATCH_UP * self.steps) if self._catches_up else steps

    @property
    def parts(self) -> int:
        """The equal parts of an epoch at which rounds end, or 0 if they ignore epochs."""
        return math.ceil(self._typical_epoch / self._common_steps) if self._is_counted and self.follows_rows else 0

    @property
    def pace(self) -> float:
        """The mean of `steps`."""
        if not self.parts and self._own:
            return self._common_steps * self.own_epoch / self._typical_epoch
        if not self.parts:
            typical = self._learner.site.typical
            has_share = self.shares_epochs and self.follows_rows and typical and self._script.samples
            return self._common_steps * self._script.samples / typical if has_share else self._plain_steps
        return self.own_epoch * max(1, self._common_steps // self._typical_epoch) / self.parts

    @property
    def known_epoch(self) -> int:
        """The real steps of an epoch, even if rounds ignore them, or 0."""
        if self._own and self._own.local:
            return self._own.local
        return self._epoch_steps or (math.ceil(self._script.samples / self.batch_size) if self.batch_size else 0)

    @property
    def steps(self) -> int:
        """The steps between two mixes of a weight."""
        if not self.parts:
            pace = self.pace
            done = round(self._first / pace)  # rounds; a fraction of a step must not add up over them
            return max(1, round((done + 1) * pace) - self._first) if pace % 1 else int(pace)
        common, own, typical = self._common_steps, self.own_epoch, self._typical_epoch
        if common >= typical:
            return (self._first // own + common // typical) * own - self._first
        parts = self.parts
        part = self._first * parts // own + 1
        return -(-part * own // parts) - self._first

    @property
    def _plain_steps(self) -> int:
        common = self._common_steps
        return self._learner.site.share_of(common, self._script.samples) if self.follows_rows else common

    @property
    def stretch(self) -> float:
        """The factor of this round's progress. It makes up for the fewer steps of a small site."""
        if self._script.private is not None:  # it would also stretch the noise
            return 1.0
        site = self._learner.site
        fewer = self._common_steps / max(1, self.steps)
        if self._is_counted and self.follows_rows:
            fewer = self._typical_epoch / self.own_epoch
        return max(1.0, min(site.smallness, fewer))

    @property
    def _is_counted(self) -> bool:
        return not why_not_counted(self._learner.config, self.batch_size is not None)

    @property
    def _step_size(self) -> int:
        return self.batch_size if self.batch_size and self._is_counted else self._learner.config.batch_size

    @property
    def own_epoch(self) -> int:
        if self._own:
            return self._own.local or MAX_STEPS
        if self._is_counted and self._epoch_steps:
            return self._epoch_steps
        return max(1, math.ceil(self._script.samples / self._step_size))

    @property
    def _typical_epoch(self) -> int:
        if self._own:
            return self._own.typical or self.own_epoch
        return math.ceil(self._learner.site.typical / self._step_size) or self.own_epoch

    @property
    def has_outgrown_epochs(self) -> bool:
        """Whether slow exchanges have made this round longer than one of FedAvg."""
        return self._common_steps > self._fedavg_steps

    @property
    def _common_steps(self) -> int:
        """The steps of a round at a site of the typical size. They grow while exchanges take long."""
        grown = self._learner.site.pacing.grown(self._usual_steps) if self._is_counted else self._usual_steps
        return min(grown, self._fedavg_steps) if self._learner.config.limits_growth else grown

    @property
    def _fedavg_steps(self) -> int:
        return max(self._usual_steps, self._learner.config.local_epochs * self._typical_epoch)

    @property
    def _usual_steps(self) -> int:
        config, rule = self._learner.config, self._learner.method.step_count
        own = config.local_epochs * self.own_epoch
        steady = replace(self._learner.site, pacing=Pacing())
        if self._own and self._is_counted:
            steady = replace(steady, typical=self._typical_epoch * self._step_size)
        usual = config.local_steps or steady.common_steps(own, config.local_epochs, self._step_size)
        return usual if rule is None else rule.steps(usual, 1.0, 0.0)

    @property
    def follows_rows(self) -> bool:
        """Steps follow the rows, unless the loop is known to count steps. So a small site never ends first."""
        config, script = self._learner.config, self._script
        if script.by_epochs is not None:
            return script.by_epochs
        if self.shares_epochs or self.counts_steps:
            return self.shares_epochs
        is_fixed = config.local_steps or config.site_weights == "equal"
        may_count_steps = self.some_have_ended and not self.counts_epochs
        return not (is_fixed or may_count_steps or traits_of(config.protocol).is_asynchronous)

    def _look_for_last_batch(self, seen: int, num_batches: int) -> None:
        """Find out whether an epoch ends with a smaller batch, or leaves those samples out.

        This step has `seen` samples in `num_batches`. A DataLoader shows the answer at once.
        Another loop shows it only in the step after the last whole batch.
        """
        full, rest = divmod(self._script.samples, self._step_size)
        if not (rest and full):
            return
        local_samples = self._script.samples // self._counter.num_processes
        if self._num_counted == 1 and full * num_batches in running_epochs(local_samples):
            self._epoch_steps = full
        elif self._total == full:
            self._counter.start()
        elif self._total == full + 1 and seen >= self._step_size:
            self._epoch_steps = full
            detail = (
                f"an epoch has {full} steps, so the first mix came one step late; pass samples={full * self._step_size}"
                " to murmuration.join if the first epoch must end with a mix"
            )
            self._learner.on_notice(SCRIPT_FITTED, detail)

    def _report(self) -> None:
        learner, real = self._learner, self.batch_size
        assumed = learner.config.batch_size
        if learner.config.local_steps:
            return
        if self._is_counted:
            learner.on_notice(
                SCRIPT_FITTED, f"a step has {real} samples; if not, pass `batch_size` to murmuration.join"
            )
        elif real is None:
            detail = f"The samples of a step are unknown, so rounds assume {assumed} (method.batch_size)."
            learner.on_notice(ASSUMED_BATCHES, detail)
        elif not assumed / NOTICEABLE < real < assumed * NOTICEABLE:
            detail = f"A step of the script has {real} samples, but rounds assume {assumed} (method.batch_size)."
            learner.on_notice(ASSUMED_BATCHES, detail)


def _turn_lengths(learner: Learner) -> list[int]:
    """Return the relative steps of each round of a cycle. They run while the piece of the round before is sent."""
    turns = learner.turns
    sizes = [turns.piece(turn - 1).space.width for turn in range(turns.count)]
    return [min(size, LONGEST_TURN * min(sizes)) for size in sizes]
