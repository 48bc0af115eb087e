"""The things that a device can wait for. Code decides by the reason, and only people read the sentence."""

from dataclasses import dataclass
from enum import StrEnum

ENDS_WAIT = "`murmuration continue` ends this wait"
NO_WAIT = "training waits for no site; `murmuration status` shows what it does"


class Wait(StrEnum):
    """A value of `wait_reason` in the status. The values never change."""

    NOTHING = ""
    CONSENT = "consent"
    KEY_IN_USE = "key_in_use"
    PAUSE = "pause"
    CONDITION = "condition"  # of `[when]`
    CORRECTION = "data_correction"
    DISK = "disk"
    MEMORY = "memory"
    TRAINER_RESTART = "trainer_restart"
    MEMBERS = "members"
    POOL = "pooled_value"
    NEW_RUN = "new_run"
    APP_NODES = "app_nodes"
    FIRST_NEIGHBOUR = "first_neighbour"
    NEWEST_MODEL = "newest_model"
    VERSION_MODEL = "version_model"
    NEXT_ROUND = "next_round"
    TURN = "turn"
    EXCHANGES = "exchanges"
    PLATEAU = "plateau"
    OTHER_SCRIPTS = "other_scripts"
    SLOWER_SCRIPTS = "slower_scripts"
    REPEATS = "repeats"
    MISSING_SITES = "missing_sites"  # that the run needs
    LOST_SITES = "lost_sites"
    MERGE = "merge"
    NEWS = "news"  # the swarm rests after a version
    VERSION_TO_MEASURE = "version_to_measure"  # the site only measures
    JOB = "job"  # a site of jobs runs none


SENTENCES = {
    Wait.NOTHING: "",
    Wait.CONSENT: "{}",
    Wait.KEY_IN_USE: "its key, which is in use",
    Wait.PAUSE: "the end of the pause {}",
    Wait.CONDITION: "{}",
    Wait.CORRECTION: "a correction of this device's data: {}",
    Wait.DISK: "the disk: {}",
    Wait.MEMORY: "memory, for an hour or until a restart: {}",
    Wait.TRAINER_RESTART: "the trainer, which starts again in {}",
    Wait.MEMBERS: "members: {}",
    Wait.POOL: "{}",
    Wait.NEW_RUN: "the other sites to begin the new run: {}",
    Wait.APP_NODES: "the sites that the Flower app needs: {} (rounds.start_members can lower that)",
    Wait.FIRST_NEIGHBOUR: "other devices to join, and trains slowly until then",
    Wait.NEWEST_MODEL: "the swarm's newest model",
    Wait.VERSION_MODEL: "the model of {}",
    Wait.NEXT_ROUND: "the time of the next round",
    Wait.TURN: "its turn: others train",
    Wait.EXCHANGES: "exchanges, which the method needs more of",
    Wait.PLATEAU: "something new to learn; the next round is at {}",
    Wait.OTHER_SCRIPTS: "the other devices, because its script has ended",
    Wait.SLOWER_SCRIPTS: "a slower site to reach the same epoch",
    Wait.REPEATS: "the scripts of {}, which start again at the epoch of the sites that were behind",
    Wait.MISSING_SITES: f"{{}}; {ENDS_WAIT}",
    Wait.LOST_SITES: f"{{}} before the script's last lines; {ENDS_WAIT}",
    Wait.MERGE: "all others, for the last exchange{}",
    Wait.NEWS: "new data or a new member",
    Wait.VERSION_TO_MEASURE: "a new version, because this site only measures",
    Wait.JOB: "a job that can run",
}
"""The words after "waits for". The detail replaces `{}`."""


@dataclass(frozen=True)
class Waiting:
    """A reason to wait, with the detail that its sentence needs."""

    reason: Wait = Wait.NOTHING
    detail: str = ""

    def __bool__(self) -> bool:
        return self.reason is not Wait.NOTHING

    @property
    def sentence(self) -> str:
        return SENTENCES[self.reason].format(self.detail)


def minutes(duration_s: float) -> str:
    """Return the length of a wait in words. They change at most once a minute."""
    number = int(duration_s // 60)
    if number >= 120:
        return f"{number // 60} hours"
    return f"{number} minute{'s' * (number != 1)}" if number else "less than a minute"
