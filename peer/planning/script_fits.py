"""Fits a recipe to a training script, which brings its own optimizer, batches and model.

`swarm new` does not run the script, because it may have side effects. So it chooses `script_fit = "automatic"`, and
`peer.train.script_settings` resolves the rest when the script joins.
"""

from collections.abc import Collection

from msgspec.structs import replace

from peer.config.components import is_script
from peer.config.editions import NEWEST
from peer.config.features import why_no_wait
from peer.config.protocols import traits_of
from peer.config.swarm_file import MethodSettings, RoundSettings, SwarmFile
from peer.planning.method_fits import METHOD_FITS, steps_of_fit
from topology.registry import ComponentSpec


def for_script(swarm: SwarmFile, recipe: str) -> SwarmFile:
    """Return the settings of a script. Other tasks, and the apps of Flower, keep theirs."""
    if not is_script(swarm):
        return swarm
    plain = MethodSettings()
    method = replace(
        swarm.method, edition=NEWEST, script_fit="automatic", script_rounds="counted", max_growth=plain.max_growth
    )
    if method.step == plain.step:  # a recipe without a step of its own keeps its rounds
        return replace(swarm, method=method)
    method = replace(method, step=_step_for_script(method.step), batch_size=plain.batch_size)
    if recipe in METHOD_FITS:
        method = _with_short_rounds(method, swarm.protocol, steps_of_fit(recipe))
    return replace(swarm, method=method)


def without_interval(swarm: SwarmFile) -> SwarmFile:
    """Let the rounds of scripts that start together follow each other at once.

    A founder that starts alone keeps the interval, or its loop would end before others join. It also stays if rounds
    do not wait for all neighbours, because the fast sites would leave the others behind.
    """
    waits_for_all = traits_of(swarm.protocol.name).mixes_in_rounds and swarm.rounds.quorum == 1
    if is_script(swarm) and waits_for_all and swarm.rounds.start_members > 1:
        return replace(swarm, rounds=replace(swarm.rounds, interval_s=0.0))
    return swarm


def with_wait(swarm: SwarmFile, own: Collection[str] = (), *, job_sites: int | None = None) -> SwarmFile:
    """Let the loops wait for the sites of their run. `job_sites` train a job together. The `own` settings stay."""
    usual = RoundSettings()
    values = {"rounds.needs": "all", "rounds.site_wait_s": usual.site_wait_s}
    if why_no_wait(swarm) or job_sites == 1:
        values["rounds.needs"] = usual.needs
    elif job_sites is not None:
        values = {"rounds.needs": "enough", "rounds.site_wait_s": 0.0}
    chosen = {path.removeprefix("rounds."): value for path, value in values.items() if path not in own}
    return replace(swarm, rounds=replace(swarm.rounds, **chosen))


def _step_for_script(step: ComponentSpec) -> ComponentSpec:
    """Return the part of a recipe's local step that the script's optimizer does not replace."""
    if step.name != "sam":
        return MethodSettings().step
    return ComponentSpec("sam", {name: value for name, value in step.params.items() if name in ("rho", "adaptive")})


def _with_short_rounds(method: MethodSettings, protocol: ComponentSpec, steps: int) -> MethodSettings:
    """Return rounds of at most `steps`. Where the protocol allows it, they divide the script's epochs."""
    if not traits_of(protocol.name).mixes_in_rounds:
        return replace(method, local_steps=steps)
    bounds = ComponentSpec("between", {"least": 1, "most": steps})
    return replace(method, local_steps=0, local_epochs=1, step_count=bounds)
