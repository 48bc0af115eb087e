"""Descriptions of jobs, without any site."""

from msgspec.structs import replace

from peer.config.swarm_file import MembershipSettings, canonical
from peer.jobs.code import CodeFile, pack
from peer.jobs.job import Attachment, Job
from peer.planning.choices import with_own_settings
from peer.planning.fitting import draft_settings, fit_settings
from tests.admission.house import person
from topology.registry import ComponentSpec

NORTH, SOUTH, WEST = (person(name).peer_id for name in ("north", "south", "west"))
SCRIPT = ComponentSpec("script")
TABLE = ComponentSpec("table", {"target": "disease", "classes": ["no", "yes"], "numbers": ["age"]})
CODE = {"train.py": CodeFile(b"import torch\n\nclass NoDate(Exception): ...\nraise NoDate\n")}


def job_of(command="python train.py {data}", *, code=CODE, task=SCRIPT, settings=None, privacy=None, **fields):
    swarm = with_own_settings(fit_settings(draft_settings("hops", task), None), settings or {})
    swarm = replace(swarm, membership=MembershipSettings(founder=NORTH), privacy=privacy or swarm.privacy)
    terms = {"swarm_id": bytes(32), "author": NORTH, "name": "wide", "submitted_ms": 1, "sites": (NORTH, SOUTH)}
    terms |= {"settings": canonical(swarm), "code": Attachment.of(pack(code), NORTH), "command": tuple(command.split())}
    return Job(**terms | fields)
