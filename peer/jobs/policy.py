"""The members of a job: its sites, without those that the sites' swarm has banned."""

from collections.abc import Collection, Mapping

from peer.admission.tickets import rules_of
from peer.core.admission.policy import AdmissionPolicy, Statements
from peer.core.messages import Grants, PeerId
from peer.identity import peer_id_of, verify
from peer.jobs.job import Job


class JobPolicy(AdmissionPolicy):
    """Ignores all statements in the job's own documents, so no site can change the approved members or settings.

    One site is the job's founder, which leads the start and the first vote. After its ban, the next site takes over.
    `site` is the policy of the sites' swarm, and the owner keeps `expelled` up to date. A solo site admits no other.
    """

    def __init__(self, job: Job, own: PeerId, site: AdmissionPolicy) -> None:
        super().__init__(rules_of(job.swarm_at(own)), verify=verify, peer_id_of=peer_id_of)
        self.offices = ()  # only their changes of the settings would count
        self.expelled: frozenset[PeerId] = frozenset()
        self._is_solo = own in job.solo
        self._sites = (*self.founders, *([own] if self._is_solo else job.together))
        self._site = site

    def admits(self, peer: PeerId) -> bool:
        is_banned = peer in self.expelled or peer in self._site.banned
        return peer in self._sites and not (self._is_solo or is_banned)

    def read(
        self,
        statements: Mapping[PeerId, Statements],  # noqa: ARG002
        members: Collection[PeerId],  # noqa: ARG002
        liars: Collection[PeerId] = (),
    ) -> bool:
        before = self.banned, self.kept_in_model
        self.voted_out = self.expelled.intersection(self._sites)
        self.banned = self.voted_out.union(liars)
        self.kept_in_model = self.voted_out & self._site.kept_in_model
        self.founders = tuple(peer for peer in self._sites if peer not in self.banned)[:1]
        return before != (self.banned, self.kept_in_model)

    def rejection_reason(self, member: bytes, grants: Grants = ()) -> str:
        return super().rejection_reason(member, grants) if peer_id_of(member) in self._sites else "not_invited"
