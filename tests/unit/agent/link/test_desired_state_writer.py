"""Tests the loop that stores the node's objects and acknowledges them."""

from unittest.mock import ANY, Mock, call

import pytest

from edgekube.agent.link.desired_state_file import Record
from edgekube.agent.link.desired_state_writer import DesiredStateWriter
from edgekube.lib.problems import Problems
from tests.support.tasks import running
from tests.support.waiting import until


async def test_second_run_stores_and_acknowledges_the_batch_of_a_crashed_run():
    file = Mock()
    file.append.side_effect = [RuntimeError("injected"), None]
    acks = []
    writer = DesiredStateWriter(file, Mock(), is_complete=False, send_ack=acks.append, problems=Problems())
    record = Record(complete=True)
    writer.add(record)
    writer.write_soon(acknowledge=True)
    with pytest.raises(RuntimeError, match="injected"):
        await writer.run()
    assert not acks

    async with running(writer.run()):
        await until(lambda: acks, "the batch is acknowledged")
    assert file.append.call_args_list == [call(record), call(record)]


async def test_batch_is_acknowledged_only_after_a_failed_write_was_repeated(monkeypatch):
    monkeypatch.setattr(f"{DesiredStateWriter.__module__}.RETRY_SECONDS", 0)
    steps = Mock()
    steps.append.side_effect = [OSError("the disk is full"), None]
    problems = Problems()
    writer = DesiredStateWriter(steps, Mock(), is_complete=False, send_ack=steps.ack, problems=problems)
    record = Record(complete=True)
    writer.add(record)
    writer.write_soon(acknowledge=True)
    async with running(writer.run()):
        await until(lambda: steps.ack.called, "the batch is acknowledged")
    assert steps.mock_calls == [call.append(record), call.append(record), call.ack(ANY)]
    assert not problems.current
