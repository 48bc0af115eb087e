"""The properties that a component declares, so that no decision depends on its name.

    class MyRule(CoefMixer, Component):
        traits = frozenset({Trait.TRUSTING, Trait.WEIGHTED})

A subclass inherits traits only if it defines no method or property, because other code may break their promises.

On a device, only the trainer imports a plug-in. So `swarm new` and `swarm set` record its traits in `method.traits`.
The simulator reads them from the class.
"""

import enum
import inspect

from topology.errors import BrokenComponentError


class Trait(enum.StrEnum):
    """A property of a component. Swarm files record the values, so these never change."""

    # Mixing rules
    TRUSTING = "trusting"  # it expects no attacker, so a version is a mean of models and not their median
    WEIGHTED = "weighted"  # it follows the mixing weights, so sites can count by their rows
    SYMMETRIC = "symmetric"  # members with the same models get the same result, so momentum can follow it
    LINEAR = "linear"  # it is exactly the weighted mean, so members can add up models in hops
    WRAPS_RULE = "wraps-rule"  # its parameter `rule` is the mixing rule that weighs the neighbours
    HAS_GATE = "has-gate"  # it has the parameters of `nna`, which `status` offers if sites are dropped
    READS_DATA = "reads-data"  # it looks at local samples

    # Mixing rules, algorithms and local steps
    PERSONAL = "personal"  # sites end with different models

    # Mixing rules and algorithms
    COMMON_START = "common-start"  # all members need the same initial model

    # Algorithms
    PLAIN = "plain"  # it sends and mixes only the model, and has no state
    BY_PROGRESS = "by-progress"  # it sees the local steps only as a change of the model, which a site may scale
    BY_GRADIENT = "by-gradient"  # it keeps state from each gradient, which a site may scale
    TAKES_PARTS = "takes-parts"  # it can mix partial models
    KEEPS_NOISE = "keeps-noise"  # its state and messages depend only on the model after noise is added
    NO_MEAN = "no-mean"  # it cannot continue from a mean of models
    ONE_MESSAGE = "one-message"  # it sends one message in a round, so there can be no further gossip steps
    SENDS_SQUARES = "sends-squares"  # its messages contain mean squared gradients
    IN_STEP = "in-step"  # follows from `Algorithm.in_step`
    EXCLUSIVE = "exclusive"  # a member can be in only one exchange at a time
    FITS_GRAPH = "fits-graph"  # the runtime sets its parameter `chi1` from the graph
    PACED = "paced"  # it counts time in gradients, and diverges with fewer exchanges than its constants assume

    # Local steps
    BOUNDED = "bounded"  # a higher rate cannot make it diverge, so a small site may take fewer and longer steps
    SCALE_FREE = "scale-free"  # a factor of all gradients changes nothing
    SGD = "sgd"  # it moves along the direction that an algorithm gives it
    ADAM_MOMENTS = "adam-moments"  # it has the state of Adam
    SLOPES = "slopes"  # it measures slopes along random directions instead of gradients
    WRAPS_STEP = "wraps-step"  # it joins several batches to one step of its parameter `step`

    # Mixing weights
    EVEN = "even"  # all members of a complete graph get the same weight
    GIVEN = "given"  # the user has set each weight, so rows must not change it

    # Codecs
    PRECISE = "precise"  # it sends each entry almost exactly, so members can forward sums


Traits = frozenset[Trait]


def declared_traits(kind: type) -> Traits:
    """Return the traits of a component's class. Raises `BrokenComponentError` if one of them does not exist."""
    owner = next(base for base in kind.__mro__ if "traits" in vars(base) or _has_code(base))
    try:
        found = frozenset(map(Trait, vars(owner).get("traits", ())))
    except TypeError, ValueError:
        raise BrokenComponentError(f"{kind.__name__}.traits must be a set of `topology.traits.Trait`") from None
    return found | {Trait.IN_STEP} if getattr(kind, "in_step", False) else found


def _has_code(kind: type) -> bool:
    return any(inspect.isroutine(member) or isinstance(member, property) for member in vars(kind).values())
