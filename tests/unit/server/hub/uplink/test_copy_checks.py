"""Tests that the hub never takes a copy for newer than its primary has confirmed."""

from unittest.mock import Mock

from edgekube.api.edge.copy_evidence import copy_id
from edgekube.protocol.wire import CopyChecks
from edgekube.server.hub.uplink.copy_checks import CopyCheckCollector
from tests.support.controllers.local_volumes import volume

COPY = copy_id(volume(), "b")
AGENT = Mock(epoch="first")


def test_only_the_primary_confirms_a_copy_and_only_for_its_epoch():
    checks = CopyCheckCollector(lambda: 1000)
    checks.received("b", AGENT, CopyChecks(((COPY, 50),), 50))
    assert checks.ages(volume()) == {}
    checks.received("a", AGENT, CopyChecks(((COPY, 43),), 50))
    assert (checks.ages(volume()), checks.ages(volume(epoch=6))) == ({"b": 7}, {})


def test_copy_keeps_aging_in_a_queue_and_across_a_restart_of_the_agent():
    checks = CopyCheckCollector(tick := Mock(return_value=1000))
    checks.received("a", AGENT, CopyChecks(((COPY, 50),), 50))
    tick.return_value = 1300
    for sent_at in (80, 110):
        checks.received("a", AGENT, CopyChecks(((COPY, sent_at),), sent_at))
    assert checks.ages(volume()) == {"b": 240}
    restarted = Mock(epoch="second")
    checks.received("a", restarted, CopyChecks((), 5))
    assert checks.ages(volume()) == {"b": 240}
    checks.received("a", restarted, CopyChecks(((COPY, 4),), 5))
    assert checks.ages(volume()) == {"b": 1}
