"""Sites of a private swarm of jobs in virtual time: real daemons, with scripts in threads and a network in memory.

A job's command is `python train.py EPOCHS [BEHAVIOUR [SITE]]`. Its model counts the steps of each site.
"""

import contextlib
import itertools
import json
import shutil
from collections import Counter
from functools import cache, partial

import torch
import trio
from msgspec.structs import replace
from safetensors.torch import load_file
from torch.utils.data import DataLoader, TensorDataset

from peer.admission.keyring import MembershipCard, card_of, write_card
from peer.admission.tickets import InvitationTerms
from peer.advice import OTHER_MODEL, advising
from peer.config.changes import changed
from peer.config.net_settings import DiscoverySettings, NetSettings
from peer.config.peer_file import IdentitySettings, JobSettings, PeerFile, SwarmSettings
from peer.config.reading import read_peer_file
from peer.config.swarm_file import MembershipSettings, canonical, swarm_id
from peer.config.template import change_setting, peer_toml, swarm_toml
from peer.control import calls
from peer.core.admission.ticket import read_ticket
from peer.daemon import Daemon
from peer.identity import create_key_file, seal
from peer.jobs.budget import JobBudget
from peer.jobs.code import CodeFile, pack
from peer.jobs.job import Attachment, Job
from peer.jobs.records import JOURNAL_FILE, JobFolders
from peer.jobs.run import JobRun
from peer.jobs.service import JobService
from peer.learning.trainer_setup import train_config
from peer.net.admission.joining import ask_to_join
from peer.net.transport import inline
from peer.planning.plan import SwarmRequest, plan_for_jobs
from peer.planning.private_fits import with_guarantee
from peer.planning.script_fits import with_wait
from peer.script.making_private import private_steps
from peer.state.shared_state import WallClock
from peer.status.device import version_line
from peer.train.client.script_budget import BudgetPlace
from peer.versions.ledger import SavedVersions
from tests.admission.house import person
from tests.doubles.memory_transport import MemoryNetwork
from tests.doubles.thread_script import PlannedError, ThreadScript, scripts_in_threads
from tests.train.script.sites import new_swarm

NAMES = ("north", "south", "west", "east")
CODE = {"train.py": CodeFile(b"print('a script')\n")}
LOADING_S, EPOCH_S = 2.0, 2.0
LAST_LINE_S = 1.0
PATIENCE_S = 900.0
NET = NetSettings(listen=(), dial_backoff_s=0.5, dial_backoff_max_s=4.0)
SECRET = "record 4711"


@cache
def job_settings():
    return changed(new_swarm(), {"rounds.interval_s": 0.0, "rounds.deadline_s": 1.0, "method.script_momentum": 0.0})


class ThreadRun(JobRun):
    def __init__(self, owner, job, folder, site, settings):
        super().__init__(job, folder, site, settings)
        self._owner = owner

    def new_executor(self, peer, memory):
        self._owner.runs.append((self.job, (peer.swarm.file.parent / "code" / "train.py").read_bytes()))
        config = train_config(peer, self.job.swarm_at(self._owner.id), self._owner.identity)
        script = self._owner.private_script if self.job.swarm.privacy.epsilon else self._owner.script
        return ThreadScript(config, partial(script, self.job), hang_timeout_s=peer.train.hang_timeout_s)


class Site:
    """`runs` has each start of a job's daemon, with the content of its script at that time."""

    def __init__(self, world, name):
        self.world, self.name, self.identity = world, name, person(name)
        self.id, self.folder = self.identity.peer_id, world.folder / name
        self.runs, self.epochs = [], {}
        self.plans, self.private_steps = {}, Counter()  # of each private job, as its script has seen them
        self.daemon = self._scope = self._transport = None
        self._stopped = trio.Event()

    @property
    def peer(self):
        return read_peer_file(self.folder / "peer.toml")

    def script(self, job, process):
        epochs, behaviour, where = (*job.command[2:], "", "")[:3]
        is_hit = where in ("", self.name)
        process.pause(PATIENCE_S if behaviour == "loads-for-long" else LOADING_S)
        if behaviour == "fails" and is_hit:
            raise PlannedError(f"{SECRET} has no date")
        if behaviour == "advises" and is_hit:
            raise PlannedError(str(OTHER_MODEL))
        model = torch.nn.Linear(len(NAMES) + (behaviour == "differs" and is_hit), 1, bias=False)
        counts = torch.nn.init.zeros_(model.weight).detach()
        stated = {"evaluate": self.share_in, "higher_is_better": True} if behaviour == "scores" else {}
        if behaviour in ("tests", "fails-its-test"):
            stated = {"evaluate": self.steps_in, "test": partial(self.test, fails=behaviour != "tests" and is_hit)}
        samples = 0 if behaviour == "has-no-samples" and is_hit else 20
        with process.join(model, samples, batch_size=10, epoch_steps=2, **stated) as swarm:
            for self.epochs[job.name] in swarm.epochs(int(epochs)):
                for _ in swarm.batches(range(2)):
                    process.pause(EPOCH_S / 2)
                    counts[0, NAMES.index(self.name)] += 0.01
                    counts[0, -1] += 100 * (is_ruined := behaviour == "diverges" and is_hit)
                    swarm.step(float(counts.sum()) + self.epochs[job.name] if is_ruined else 0.0)
        if behaviour == "fails-at-the-end" and is_hit:
            raise PlannedError(f"{SECRET} cannot be saved")
        while behaviour in ("idles-at-the-end", "spins-at-the-end", "works-at-the-end") and is_hit:
            process.pause(LAST_LINE_S)
            process.cpu_s += LAST_LINE_S * (behaviour != "idles-at-the-end")
            if behaviour != "spins-at-the-end":
                process.print("one more line")

    def private_script(self, job, process):
        """It fails before its count, after it, after `join`, or after a step, or else it trains."""
        epochs, fails = (*job.command[2:], "")[:2]

        def reach(point):
            process.pause(LOADING_S / 2)
            if fails == point:
                raise PlannedError(f"{SECRET} has no date")

        reach("at-once")
        x = torch.randn(200, 3, generator=torch.Generator().manual_seed(NAMES.index(self.name)))
        model = torch.nn.Linear(3, 1, bias=False)
        torch.nn.init.zeros_(model.weight)
        optimizer, loader = torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(TensorDataset(x), 100)
        place = BudgetPlace(job.swarm.privacy, self.folder_of(job) / "state")
        private = private_steps(model, optimizer, loader, place, epochs=int(epochs), max_grad_norm=1)
        self.plans[job.id] = private.budget.plan or self.plans.get(job.id)
        reach("counted")
        stated = {"private": private, "higher_is_better": True}
        with process.join(model, len(x), lambda model: model.weight.sum() + x[0, 0], [optimizer], **stated) as swarm:
            for _ in swarm.epochs(int(epochs)):
                for (rows,) in swarm.batches(private.loader):
                    reach("joined")
                    loss = (model(rows) - rows.sum(dim=1, keepdim=True)).square().mean()
                    loss.backward()
                    optimizer.step()
                    self.private_steps[job.id] += not private.is_overdrawn
                    reach("stepped")
                    swarm.step(loss)

    def share_in(self, model):
        """Return this site's share of the steps in a model. As a score, it prefers a model without the other sites."""
        (counts,) = model.weight.detach()
        return float(counts[NAMES.index(self.name)] / counts.sum().clamp(min=1e-9))

    def steps_in(self, model):
        return {"accuracy": model.weight.sum(), "own": model.weight[0, NAMES.index(self.name)]}

    def test(self, model, *, fails):
        if fails:
            raise PlannedError(f"{SECRET} has no label")
        return {"sites": (model.weight > 0).sum()}

    async def create(self, approval, *, trains=True, measures=False):
        founder = self.world.sites[0]
        settings = PeerFile(
            identity=IdentitySettings(name=self.name),
            swarm=SwarmSettings(bootstrap=() if self is founder else (f"/memory/{founder.name}/p2p/{founder.id}",)),
            net=NET,
            discovery=DiscoverySettings(mdns="off", dht=False, rendezvous=False),
            train=replace(PeerFile().train, enabled=trains, measure_only=measures),
            jobs=JobSettings(approval=approval),
        )
        self.folder.mkdir()
        (self.folder / "peer.toml").write_text(peer_toml(settings))
        (self.folder / "swarm.toml").write_text(swarm_toml(self.world.swarm))
        create_key_file(self.peer.identity.key, seal(self.identity.seed, self.identity.public_key, None))
        JobBudget(self.peer.store.folder).open()
        card = MembershipCard(door_key=b"d" * 32) if self is founder else await self._admitted(founder)
        write_card(self.peer.swarm.card, card)
        await self.start()

    async def _admitted(self, founder):
        ticket = read_ticket(founder.daemon.admission.ticket(InvitationTerms()))
        transport = self.world.network.transport(self.name, self.id)
        async with trio.open_nursery() as nursery:
            await nursery.start(transport.run)
            welcome, _ = await ask_to_join(transport, self.identity, ticket, lambda _: None)
            nursery.cancel_scope.cancel()
        return card_of(welcome)

    async def start(self):
        await self.world.nursery.start(self._live)

    async def _live(self, *, task_status):  # noqa: ASYNC128  the daemon calls `started`
        self._transport = self.world.network.transport(self.name, self.id)
        self._stopped = trio.Event()
        workload = partial(JobService, new_run=partial(ThreadRun, self))
        options = {"offload": inline, "wall_clock": WallClock(is_synced=lambda: False), "workload": workload}
        self.daemon = Daemon(self.peer, self.world.swarm, self.identity, self._transport, None, **options)
        with trio.CancelScope() as self._scope:
            await self.daemon.run(task_status=task_status)
        self.daemon = None
        self._stopped.set()

    async def stop(self):
        self._scope.cancel()
        await self._stopped.wait()

    async def kill(self):
        """End the daemon as SIGKILL does: nothing is written or sent after this."""
        left = self.folder.with_suffix(".left")
        shutil.copytree(self.folder, left, ignore=shutil.ignore_patterns("script-sockets", "*.sock"))
        self._transport.vanish("the process was killed")
        await self.stop()
        shutil.rmtree(self.folder)
        left.rename(self.folder)

    def set(self, table, key, value):
        change_setting(self.folder / "peer.toml", table, key, value)

    def new_job(
        self, name, *words, sites=None, min_sites=None, code=CODE, settings=None, mode="", external=(), epsilon=0
    ):
        """Return a job and the content of its attachments."""
        ids = [site.id for site in sites or self.world.trainers]
        membership = MembershipSettings(founder=self.id if self.id in ids else ids[0])
        swarm = replace(job_settings(), name=name, membership=membership)
        swarm = with_guarantee(swarm, epsilon, per_person=False) if epsilon else swarm
        swarm = with_wait(swarm, job_sites=1 if mode else len(ids))
        swarm = changed(
            swarm, {"rounds.versions": True, "rounds.start_members": min_sites or len(ids)} | (settings or {})
        )
        archive = pack(code)
        job = Job(
            swarm_id=swarm_id(self.world.swarm),
            author=self.id,
            name=name,
            submitted_ms=next(self.world.clock),
            sites=tuple(sorted({*ids, *(site.id for site in external)})),
            settings=canonical(swarm),
            code=Attachment.of(archive, self.id),
            command=("python", "train.py", *(words or ["2"])),
            mode=mode,
            external=tuple(site.id for site in external),
        )
        return job, [archive]

    async def submit(self, name, *words, **terms):
        job, contents = self.new_job(name, *words, **terms)
        with JobFolders(self.peer).in_outbox(job, contents) as folder:
            await self.call(calls.SUBMIT, calls.SubmitRequest(folder=folder))
        return job

    async def call(self, call, request):
        return await self.daemon.workload.commands.handlers[call](request)

    async def answer(self, call, job):
        """Approve, decline, cancel or remove a job, once it has arrived."""
        await until(lambda: self.row(job) and (self.record(job).post.stage or self.id not in job.sites))
        return await self.call(call, calls.JobRequest(id=job.id.hex()))

    def record(self, job):
        return JobFolders(self.world.places[self.name]).record(job.id.hex())

    def row(self, job):
        record = self.record(job)
        return record and record.row

    def state(self, job):
        row = self.row(job)
        return row and row.state

    def job_status(self):
        """Return the status of the job that runs here, if one does."""
        run = self.daemon and self.daemon.workload._run
        with advising(is_job=True):  # as the job's control socket has it
            return run and run._daemon and run._daemon.reporting.status()

    def described(self, job):
        """Return what a failed test needs to show."""
        status = self.job_status()
        training = status and (status.swarm, status.state, status.waiting_for, status.round, version_line(status))
        return f"{self.name}: {self.row(job) and (self.row(job).state_line, self.record(job).post)}; {training}"

    def has_run(self, job):
        return any(one.id == job.id for one, _ in self.runs)

    def folder_of(self, job):
        return self.folder / "jobs" / self.row(job).name

    def counts(self, job):
        """Return the names of the sites whose steps are in a job's version, and the version's hash."""
        saved = SavedVersions.of(read_peer_file(self.folder_of(job) / "peer.toml"))
        assert saved.is_intact(saved.default)
        (weights,) = load_file(saved.path(saved.default)).values()
        return {name for name, count in zip(NAMES, weights.flatten(), strict=False) if count > 0}, saved.default.sha256

    def metrics(self, job):
        """Return each site's metrics by its label."""
        return {site.label: site for site in self.row(job).metrics.sites}

    def journal(self):
        return [json.loads(line) for line in (self.folder / JOURNAL_FILE).read_text().splitlines()]


class World:
    def __init__(self, folder, nursery):
        self.folder, self.nursery = folder, nursery
        self.network = MemoryNetwork(lambda _one, _other: 0.01)
        self.clock = itertools.count(1_700_000_000_000, 1000)
        request = SwarmRequest(name="study")
        self.swarm = plan_for_jobs(request).founded_by(person(NAMES[0]).peer_id, request).swarm
        self.sites, self.trainers, self.places = [], [], {}

    async def add(self, approval="founders", *, trains=True, measures=False):
        site = Site(self, NAMES[len(self.sites)])
        self.sites.append(site)
        self.trainers += [site] * (trains and not measures)
        await site.create(approval, trains=trains, measures=measures)
        self.places[site.name] = site.peer
        return site

    async def promote(self, site):
        await self.sites[0].daemon.admission.promote(site.id)
        await until(lambda: all(site.id in one.daemon.admission.policy.founders for one in self.sites))

    def cut(self, *side):
        for one, other in itertools.product(side, self.sites):
            if other not in side:
                self.network.cut(one.name, other.name)

    def mend(self):
        for one, other in itertools.combinations(self.sites, 2):
            self.network.mend(one.name, other.name)

    async def ends(self, job, *sites):
        """Wait for the end of a job at these sites, by default at all, and return its state there."""
        sites = sites or self.sites
        await until(lambda: all(site.row(job) and site.row(job).has_ended for site in sites), self, job)
        (state,) = {site.state(job) for site in sites}
        return state


async def until(condition, world=None, job=None):
    deadline = trio.current_time() + PATIENCE_S
    while not condition():
        assert trio.current_time() < deadline, world and "\n".join(site.described(job) for site in world.sites)
        await trio.sleep(0.5)


@contextlib.asynccontextmanager
async def sites_in(folder, *approvals):
    """Yield a world with a site for each rule of approval. The rule None makes a device that does not train."""
    with scripts_in_threads():
        async with trio.open_nursery() as nursery:
            world = World(folder, nursery)
            for approval in approvals:
                await world.add(approval or "each", trains=approval is not None)
            await until(
                lambda: all(len(site.daemon.node.membership.members()) == len(approvals) for site in world.sites)
            )
            yield world
            nursery.cancel_scope.cancel()
