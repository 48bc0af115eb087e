"""Describes how the sites have combined their models, so that a reader of a paper can repeat it."""

from collections.abc import Iterator

from peer.config.components import SCRIPT_TASK
from peer.config.in_effect import HELD_SQUARES
from peer.config.protocols import is_secret, traits_of
from peer.config.swarm_file import SwarmFile
from peer.config.toml_text import toml_value
from peer.versions.origin import Origin

MOMENTUM = "Nesterov momentum of {:.3g} acted on the mean across rounds, like a server's optimizer."
SQUARES = "Every {:g} rounds, the sites also averaged Adam's second moments, rounded to powers of two."
CHANGES = "method.changes"
FEATURES = {
    "method.max_share": "The weight of one site was at most {:.3g}.",
    "method.round_momentum": MOMENTUM,
    "method.script_momentum": MOMENTUM,
    "method.squares_every": SQUARES,
    HELD_SQUARES: SQUARES + " Adam got them again in each round.",
    "method.max_stretch": "Small sites did fewer steps, with up to {:g} times the learning rate.",
    "method.max_growth": "A round's number of steps was allowed to follow the speeds of sites and connections.",
    "method.max_change": "A model lost weight if its change was over {:g} times the usual one.",
    "half precision": "Models were sent in half precision.",
    CHANGES: "The sites sent the change of each round, quantised to four bits.",
    "method.pieces": "Each round exchanged one piece of the model, while the training continued.",
    "method.mean_rounds": "Evaluation and the final merge used a running mean over about {:g} mixed models.",
    "method.mean_of_two": "Evaluation and the final merge used the mean of the mixed models of two consecutive rounds.",
}
"""The sentence for each `Feature.name` that changes the result. Its value takes the place of the braces."""

COMPONENTS = {
    "protocol": ("protocol", "rounds"),
    "method.mixer": ("mixing rule", "linear"),
    "method.algorithm": ("algorithm", "gossip"),
    "topology": ("graph", "hops"),
    "method.weights": ("weights", "metropolis"),
    "sampler": ("choice of neighbours", "static"),
    "method.outer": ("outer optimizer", ""),
    "method.codec": ("compression", "half"),
    "method.selector": ("exchanged tensors", "trained"),
}
"""The words for each setting, and the component that the other sentences describe already."""

NO_RECORD = (
    "[This device has no record of the momentum, the shared second moments and the compression that the scripts "
    "have used. The report of a site that has trained has them.]"
)


def exchange_sentences(swarm: SwarmFile, origin: Origin, rounds: int) -> Iterator[str]:
    """Yield the sentences for a version with several sites. `rounds` is 0 if their number is unknown."""
    features, traits = origin.features, traits_of(swarm.protocol.name)
    if is_secret(swarm.protocol):
        yield "The sites trained separately, and then averaged their models by secure aggregation."
        return
    if not traits.all_members_train:
        yield "In each round, a sample of the sites trained, and their models were combined."
    elif not traits.mixes_in_rounds:
        yield "The sites exchanged updates asynchronously."
    else:
        yield f"The sites trained in {f'{rounds:,} ' * (rounds > 1)}rounds, without a server."
        by_rows = ", weighted by their training samples" * ("weights by rows" in features)
        how = "averaged their models" if "hops" in features else "mixed their models with those of their neighbours"
        times = f" {swarm.method.gossip_steps} times" * (swarm.method.gossip_steps > 1)
        yield f"After each round, they {how}{times}{by_rows}."
    if swarm.task.name == SCRIPT_TASK and swarm.method.step.name == "sam":
        yield f"The local steps had sharpness-aware minimisation{_parameters(swarm.method.step.params)}."
    if parts := list(_components(origin, has_graph=traits.all_members_train)):
        yield f"The method had these parts: {'; '.join(parts)}."
    if not origin.knows_features:
        yield NO_RECORD
    named = features.keys() - ({"half precision"} if CHANGES in features else set())
    yield from (sentence.format(features[name]) for name, sentence in FEATURES.items() if name in named)


def _components(origin: Origin, *, has_graph: bool) -> Iterator[str]:
    for path, (words, usual) in COMPONENTS.items():
        params = dict(origin.settings.get(path) or {})
        name = params.pop("name", "")
        is_plain = not params and name in ("", "all", usual)
        if not is_plain and (has_graph or path != "topology"):
            yield f"{words} “{name}”{_parameters(params)}"


def _parameters(params: dict[str, object]) -> str:
    """A list or a text may name members or files."""
    named = [f"{key} = {toml_value(value)}" for key, value in params.items() if isinstance(value, int | float)]
    return f" ({', '.join(named)})" * bool(named)
