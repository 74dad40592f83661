"""What a visitor, who is on no member, reads of the members' conditions."""

import trio

from aspenfs.features.site.web.cluster_api import shown_conditions
from aspenfs.monitoring.conditions import Condition


def test_a_members_report_about_itself_is_marked_and_keeps_its_text():
    cause = "cannot read /srv/this host/key on this node"
    report = Condition("secrets_sealed", "c", "warning", 1, cause, "unseal this member", node=3)
    observed = Condition("voter_unreachable", "c", "problem", 1, "this node cannot reach c", "")
    shown = trio.run(shown_conditions, None, [report, observed], None)
    assert [(one["cause"], one["advice"], one["is_report"]) for one in shown] == [
        (cause, "unseal this member", True),
        ("this node cannot reach c", "", False),
    ]
