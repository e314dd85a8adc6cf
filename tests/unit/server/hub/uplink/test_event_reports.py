"""Test that each reported event is written with the rights of the node that sent it."""

from unittest.mock import AsyncMock

import pytest

from edgekube.api.errors import Cause, Forbidden, NotFound
from edgekube.protocol.events import event_key
from edgekube.protocol.wire import EventReport
from edgekube.server.hub.uplink.event_reports import EventReportWriter
from tests.support.tasks import running
from tests.support.waiting import until


def report(message, reason="Failed"):
    return EventReport("v1/pods", "default", "web", "u", "", "Warning", reason, message, 1, "", "", 1)


async def test_node_cannot_replace_the_pending_event_of_another_node():
    genuine = report("genuine")
    candidates = (report(f"forged {number}") for number in range(100_000))
    forged = next(each for each in candidates if event_key("b", each) == event_key("a", genuine))
    clients = {"a": AsyncMock(), "b": AsyncMock()}
    confirmed = []
    writer = EventReportWriter(
        clients.__getitem__, lambda node, seqs: confirmed.extend((node, seq) for seq in seqs)
    )
    writer.enqueue("a", 1, genuine)
    writer.enqueue("b", 2, forged)
    async with running(writer.controller.run()):
        await until(lambda: len(confirmed) == 2)
    assert sorted(confirmed) == [("a", 1), ("b", 2)]
    assert [call.args[-1].message for call in clients["a"].post.call_args_list] == ["genuine"]


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("error", "reason", "attempts", "warnings"),
    [
        (Forbidden("terminating", causes=[Cause("NamespaceTerminating", "")]), "Failed", 1, 0),
        (NotFound("deleted", kind="namespaces"), "Failed", 1, 0),
        (Forbidden("the mirror pod does not exist yet"), "Failed", 5, 1),
        (Forbidden("the pod was deleted"), "Killing", 5, 0),
    ],
)
async def test_event_of_a_deleted_namespace_or_pod_is_dropped_without_a_warning(
    caplog, error, reason, attempts, warnings
):
    client = AsyncMock(**{"post.side_effect": error})
    confirmed = []
    writer = EventReportWriter(lambda _node: client, lambda _node, seqs: confirmed.extend(seqs))
    writer.enqueue("a", 1, report("stopping", reason))
    async with running(writer.controller.run()):
        await until(lambda: confirmed, interval=1)
    assert (client.post.call_count, len(caplog.messages)) == (attempts, warnings)
