"""Records which parameters a script trains. Imports torch.

A loop that resumes or skips never runs a line such as `if epoch == 2`. It may then train other parameters than before,
or than the other sites.
"""

import zlib

from peer.core.run.position import Trained
from peer.script.process import ScriptProcess
from peer.train.client.notices import NO_LONGER_TRAINED, NoticeHook
from peer.train.models.watch import named

WATCHED_STEPS = 16  # of each round; a GAN freezes its networks in turn


class TrainedWatch:
    """A round trains the parameters that need a gradient, and belong to an optimizer that takes steps."""

    def __init__(self, process: ScriptProcess, on_notice: NoticeHook) -> None:
        self._process, self._on_notice = process, on_notice
        self._parameters = dict(process.named_parameters())
        self._trainable: set[str] = set()  # in this round
        self._lost: list[str] | None = None  # since the restart; None until the first round's end

    @property
    def summary(self) -> Trained | None:
        """The last round's parameters, for the other members."""
        names = [name for name in self._process.state.trained if name in self._parameters]
        count = sum(self._parameters[name].numel() for name in names)
        return Trained(count, zlib.crc32(" ".join(names).encode())) if names else None

    def note_step(self, number: int) -> None:
        """Call this after each step, with its number in the round."""
        if number <= WATCHED_STEPS:
            self._trainable.update(name for name, one in self._parameters.items() if one.requires_grad)

    def note_round(self) -> None:
        state, trainable, self._trainable = self._process.state, self._trainable, set()
        groups = (group for optimizer in self._process.optimizers.working() for group in optimizer.param_groups)
        stepped = {parameter for group in groups for parameter in group["params"]}
        trained = {name for name in trainable if not stepped or self._parameters[name] in stepped}
        suspects = state.trained if self._lost is None else self._lost
        lost = sorted((trainable - trained).intersection(suspects))
        if lost != (self._lost or []):
            says = f"The script trained {named(lost)} before its restart, but now no optimizer does, as if frozen."
            self._on_notice(NO_LONGER_TRAINED, says if lost else "")
        self._lost, state.trained = lost, tuple(sorted(trained))
