"""Test that each reported event is written with the rights of the node that sent it."""

from unittest.mock import AsyncMock

from edgekube.hub.uplink.event_reports import EventReportWriter, event_key
from edgekube.transport.wire import EventReport
from tests.support.tasks import running
from tests.support.waiting import until


def report(message):
    return EventReport("v1/pods", "default", "web", "u", "", "Warning", "Failed", message, 1, "", "", 1)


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
