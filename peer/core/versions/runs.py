"""Finds the run of each script. A *run* is one pass of all sites' scripts through their loops.

The sites' scripts have different arguments, so no hash can name a run. A script that starts again at step 0 makes a new
*attempt* instead. Its member posts a question, and waits:

    a member answers that its loop is running     ─▶ join the run of that member
    all sites wait too, or the time is over       ─▶ begin the run with the next number

Only an answer counts, because posts outlast their daemon. A member that has just started may have a changed script too.
"""

from peer.core.messages import PeerId
from peer.core.versions.log import Version
from peer.core.versions.posts import MemberPosts, ScriptRun
from peer.core.versions.survey import Survey


def run_of(survey: Survey, peer: PeerId) -> ScriptRun:
    """Return a member's post. The first run needs none."""
    return survey.posts.get(peer, MemberPosts()).script_run or ScriptRun()


def needs_run(survey: Survey, own_id: PeerId, attempt: bytes) -> bool:
    """Return whether the local script has made an `attempt` that is in no run yet."""
    own = run_of(survey, own_id)
    return own.is_waiting or attempt not in (b"", own.attempt)


def all_runs(survey: Survey) -> dict[PeerId, ScriptRun]:
    """Return the posts of all members, online or not."""
    return {peer: run_of(survey, peer) for peer in survey.posts if peer not in survey.gone}


def newest_number(survey: Survey) -> int:
    """Return the number of the newest run that has begun."""
    return max((run.number for run in all_runs(survey).values()), default=0)


def are_in_one_run(survey: Survey, one: PeerId, other: PeerId) -> bool:
    """Return whether the positions of two members' scripts can be compared."""
    first, second = run_of(survey, one), run_of(survey, other)
    return first.number == second.number and not (first.is_waiting or second.is_waiting)


def left_behind(survey: Survey) -> set[PeerId]:
    """Return the sites that are in an earlier run than a training member, or than the one that it waits for."""
    numbers = {peer: run.number + run.is_waiting for peer, run in all_runs(survey).items()}
    newest = max((numbers[peer] for peer in survey.training), default=0)
    return {peer for peer in survey.sites if numbers[peer] < newest}


def _answers(survey: Survey, own_id: PeerId) -> dict[PeerId, ScriptRun]:
    asked_at = run_of(survey, own_id).asked_at
    others = survey.learners - {own_id}
    return {peer: run for peer, run in all_runs(survey).items() if peer in others and run.answered_at >= asked_at}


def awaited_sites(survey: Survey, own_id: PeerId) -> set[PeerId]:
    """Return the sites that are not ready for a new run. A site that has lost its vote counts only if it is online."""
    ready = {peer for peer, run in _answers(survey, own_id).items() if run.is_waiting}
    return (survey.sites.keys() & (survey.voters | survey.learners)) - ready - {own_id}


def chosen_number(survey: Survey, own_id: PeerId, *, is_overdue: bool) -> int | None:
    """Return the run of the waiting member `own_id`, or None if it must wait longer."""
    if running := [run.number for run in _answers(survey, own_id).values() if run.is_in_loop]:
        return max(running)
    if awaited_sites(survey, own_id) and not is_overdue:
        return None
    return newest_number(survey) + 1


def first_round(survey: Survey, own_id: PeerId, max_age_rounds: int, num_pieces: int) -> int:
    """Return the round in which a member begins a new run. All have the same, although they have stopped in others.

    A member that is far behind keeps its round, so that the others' models replace its old one.
    """
    own = run_of(survey, own_id).round
    newest = max([own, *(run.round for run in _answers(survey, own_id).values())])
    return own if newest - own > max_age_rounds else (newest // num_pieces + 1) * num_pieces


def is_superseded(survey: Survey, version: Version) -> bool:
    """Return whether all sites behind a version offer the result of one later run, which then need not beat it."""
    sites = version.learned_from - survey.gone
    runs = [run_of(survey, peer) for peer in sites]
    is_one_run = len({run.number for run in runs}) == 1 and sites <= survey.offers.keys()
    return is_one_run and all(0 < version.number < run.first_version for run in runs)


def earlier_winner(survey: Survey) -> Version | None:
    """Return the version of an earlier run, if the newest run has ended with its model."""
    newest = survey.current
    first = max((run.first_version for run in all_runs(survey).values()), default=0)
    if newest is None or 0 < newest.number < first:
        return None
    return next((one for one in survey.log.versions.values() if one.number < first and one.model == newest.model), None)
