"""Which peers get the reports of work in a round with hops."""

from peer.core.messages import SumRequest
from tests.core.rounds.test_hops import Swarm


def test_a_spare_link_gets_reports_of_work_only_after_it_has_requested_a_sum():
    swarm = Swarm(33)
    core = swarm.cores["m000"]
    spare = next(name for name in swarm.names[1:] if name not in core.linked())
    core.link_up(spare, 0.0)

    def informed():
        core.report_work()
        return {to for to, _ in core.messages_to_send(0.0)}

    assert informed() == set(core.plan.neighbours)
    core.receive_message(SumRequest(core.gossip_step, 0), spare, 0.0)
    assert informed() == {*core.plan.neighbours, spare}
    core.link_down(spare, 0.0)
    assert spare not in informed()
