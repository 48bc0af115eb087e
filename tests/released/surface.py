"""What other people's programs rely on, read off the code: commands, settings, pieces, ids, answers, functions."""

import contextlib
import importlib
import inspect
import json
from importlib.metadata import entry_points
from pathlib import Path

import click
import msgspec

from aggregation.recipes import RECIPES
from peer.cli.main import cli
from peer.config.peer_file import PeerFile
from peer.config.reading import read_swarm_file
from peer.config.swarm_file import SwarmFile, swarm_id
from peer.errors import ConfigError

MOVED = json.loads(Path(__file__).with_name("moved.json").read_text())
"""The present places of internal names that the released lists refer to."""

REGISTRIES = {
    "algorithm": "aggregation.algorithms:registry",
    "attack": "aggregation.attacks:registry",
    "audit": "aggregation.audits:registry",
    "churn": "netsim.churn:registry",
    "codec": "aggregation.codecs:registry",
    "contribution": "aggregation.contribution:registry",
    "distribution": "netsim.distributions:registry",
    "event": "netsim.happenings:registry",
    "family": "topology.families:registry",
    "mixer": "aggregation.mixers:registry",
    "outer": "aggregation.outer:registry",
    "premix": "aggregation.premix:registry",
    "protocol": "peer.config.protocols:protocols",
    "sampler": "topology.samplers:registry",
    "schedule": "topology.schedules:registry",
    "selector": "aggregation.selectors:registry",
    "step": "aggregation.steps:registry",
    "target": "topology.disruption:registry",
    "task": "peer.train.task:tasks",
    "weights": "aggregation.weights:registry",
    "wrapper": "aggregation.wrappers:registry",
}


def find(reference):
    """Return what `module:name.name` stands for."""
    module, _, path = MOVED.get(reference, reference).partition(":")
    thing = importlib.import_module(module)
    for name in path.split("."):
        thing = getattr(thing, name)
    return thing


def commands(command=cli, path=""):
    """Return the options of every command, and whether each is a flag."""
    options = {}
    for parameter in command.params:
        is_option = isinstance(parameter, click.Option)
        names = [*parameter.opts, *parameter.secondary_opts] if is_option else [f"<{parameter.name}>"]
        options |= dict.fromkeys(names, "flag" if is_option and parameter.is_flag else "value")
    found = {path or "murmuration": options}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            found |= commands(command.get_command(context, name), f"{path} {name}".strip())
    return found


def settings(struct):
    """Return the fields of a struct with their defaults, as JSON has them where it can."""
    return {field.encode_name: _default(field) for field in msgspec.structs.fields(struct)}


def _default(field):
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    try:
        return json.loads(msgspec.json.encode(value))
    except TypeError:
        return str(value)


def pieces():
    """Return the parameters of every built-in piece with their defaults."""
    found = {}
    for kind, reference in REGISTRIES.items():
        registry = find(reference)
        names = registry.builtin_names()
        found[f"{kind} ({registry.entry_point_group})"] = {name: settings(registry.config(name)) for name in names}
    return found


def ids_by_recipe(folder):
    """Return the id of a swarm of each recipe: another one would keep two versions from each other."""
    ids = {}
    path = folder / "swarm.toml"
    for name in RECIPES:
        path.write_text(f'name = "golden"\ntask = {{ name = "digits-mlp" }}\nrecipe = "{name}"\n')
        with contextlib.suppress(ConfigError):  # these need more settings
            ids[name] = swarm_id(read_swarm_file(path)).hex()
    return ids


def signatures(reference):
    """Return the parameters of a function, or of each public method of a class; "?" after optional ones."""
    thing = find(reference)
    if not inspect.isclass(thing):
        return _parameters(thing)
    methods = inspect.getmembers(thing, inspect.isfunction)
    return {name: _parameters(method) for name, method in methods if not name.startswith("_")}


def _parameters(function):
    starred = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    parameters = inspect.signature(function).parameters.values()
    return [p.name + "?" * (p.default is not p.empty or p.kind in starred) for p in parameters]


def surface(released, folder):
    """Return what there is today in the form of `surface-0.1.0.json`."""
    return {
        "answers": {reference: list(settings(find(reference))) for reference in released["answers"]},
        "commands": commands(),
        "peer.toml": settings(PeerFile),
        "pieces": pieces(),
        "python": {reference: signatures(reference) for reference in released["python"]},
        "scripts": [entry.name for entry in entry_points(group="console_scripts") if entry.value.startswith("peer.")],
        "swarm ids by recipe": ids_by_recipe(folder),
        "swarm.toml": settings(SwarmFile),
        "wire": {reference: find(reference) for reference in released["wire"]},
    }
