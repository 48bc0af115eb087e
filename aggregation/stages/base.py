"""The interface of a stage: work that a method does around its mix, on a batch of nodes.

    before_steps → local steps → before_mix → mix → after_round
                                     ▲─────────┘ in each hop or gossip step

A stage keeps all its state in the store. So it works on a span of the model if it gets `Store.within(span)`, and a
context with that span's layout.
"""

from dataclasses import dataclass
from typing import ClassVar

from aggregation.features import Features
from aggregation.neighbourhood import Ctx, Inbox
from aggregation.store import Store


@dataclass(frozen=True)
class Stage:
    """By default, the hooks do nothing. A method calls only those of the stages that are on."""

    features: Features

    resting: ClassVar[tuple[str, ...]] = ()
    """The stage's state [B, D]. `before_steps` does not get it in the simulator, because copying it is slow."""

    @property
    def is_on(self) -> bool:
        """Whether the features need this stage."""
        return True

    @property
    def alters_mixes(self) -> bool:
        """Whether `before_mix` can change a result. Otherwise the simulator skips it."""
        return type(self).before_mix is not Stage.before_mix

    def restart(self, st: Store, ctx: Ctx) -> None:
        """Forget earlier models, because x is new or was replaced."""

    def before_steps(self, st: Store) -> None:
        """Prepare the local steps."""

    def before_mix(self, st: Store, inbox: Inbox, ctx: Ctx) -> Inbox:
        """Return the inbox that the mixing rule gets."""
        return inbox

    def after_round(self, st: Store, ctx: Ctx) -> None:
        """Turn the mixed model x into the result of the round."""
