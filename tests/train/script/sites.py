"""Scripts at several sites that mix on a complete graph, in one process and without daemons."""

from msgspec.structs import asdict, replace

from peer.config.features import features_of
from peer.config.peer_file import TrainSettings
from peer.config.sites import site_rule
from peer.planning.choices import with_own_settings
from peer.planning.fitting import draft_settings, fit_settings
from peer.script.process import ScriptProcess
from peer.script.script import Script
from peer.script.state import LoopState
from peer.script.trainer import ScriptTrainer
from peer.train.client.requests import Mix, Slot, Train
from peer.train.client.settings import TrainConfig
from peer.train.profiles import PROFILES, Kind
from tests.train.samples import SWARM, manifest_of
from topology.registry import ComponentSpec


def new_swarm(recipe="hops", **settings):
    """Return the settings that `swarm new --set method.NAME=VALUE` writes for a script."""
    swarm = fit_settings(draft_settings(recipe, ComponentSpec("script")), None)
    return with_own_settings(swarm, {f"method.{name}": value for name, value in settings.items()})


def swarm_of_0_7():
    """Return the settings that release 0.7.0 has written for a script."""
    released = {"mean_rounds": 8, "script_squares": "small", "limits_momentum": False, "limits_growth": False}
    released |= {"edition": 0, "pairs_from": 0, "held_squares_every": 0, "half_start": False}
    swarm = new_swarm()
    return replace(swarm, method=replace(swarm.method, **released, mean_of_two=False))


def lower_thresholds(monkeypatch, **thresholds):
    monkeypatch.setitem(PROFILES, Kind.SCRIPT, PROFILES[Kind.SCRIPT]._replace(**thresholds))


class Site:
    """A script whose `loop` yields the loss after each optimizer step."""

    def __init__(
        self, folder, swarm, script: Script, loop, checkpoint_every_s=3600.0, new_trainer=ScriptTrainer, freezer=None
    ):
        self.model = script.model
        self.notices = []
        self.steps_by_round = []
        self.process = ScriptProcess(script.model, LoopState(), freezer)
        self.loop = iter(loop)
        config = TrainConfig(
            **asdict(swarm.method),
            swarm=SWARM,
            seed=1,
            node=folder.name,
            task=swarm.task,
            folder=folder,
            swarm_features=features_of(swarm),
            total_rounds=swarm.rounds.total,
            privacy=swarm.privacy,
            train=TrainSettings(checkpoint_every_s=checkpoint_every_s),
        )
        self.trainer = new_trainer(
            config, script, process=self.process, on_notice=lambda *notice: self.notices.append(notice)
        )
        self.opened = self.trainer.open()

    def train(self, request):
        """Do what `LeaderSession` does with a request for local steps."""
        trainer, steps = self.trainer, 0
        if trainer.begin(request):
            trainer.freeze_if_due()
            for loss in self.loop:
                steps += 1
                if trainer.count(loss) and not (trainer.has_second_part(request) and trainer.begin(request)):
                    break
            else:
                trainer.end_loop()
                if not trainer.has_new_steps:
                    trainer.drop()
                    trainer.begin(request)
        self.steps_by_round.append(steps)
        return trainer.do(request)


def play(sites, swarm, rounds=None):
    """Train and mix for `rounds`, or until all loops have ended and a round had no steps."""
    rule = site_rule(swarm)
    sizes = rule.sizes([site.opened.samples for site in sites])
    weightings = [rule.weighting(site.opened.samples, sizes, is_complete=True) for site in sites]
    first = step = sites[0].trainer.learner.state.gossip_step
    while step - first != rounds and (step == first or any(site.steps_by_round[-1] for site in sites)):
        slots = []
        for number, (site, weighting) in enumerate(zip(sites, weightings, strict=True)):
            written = site.train(Train(step, weighting))
            manifest = manifest_of(site.opened, written, step, author=bytes([97 + number]), degree=len(sites) - 1)
            slots.append(Slot(written.path, manifest, 0))
        for own, site, weighting in zip(slots, sites, weightings, strict=True):
            others = tuple(slot for slot in slots if slot is not own)
            site.mixed = site.trainer.do(Mix(step, step + 1, len(others), others, weighting))
        step += 1
    for site in sites:
        site.trainer.show()
