"""Tests the loop that stores the node's objects and acknowledges them."""

from unittest.mock import ANY, Mock, call

import pytest

from edgekube.agent.link.desired_state_file import DesiredStateFile, Record
from edgekube.agent.link.desired_state_writer import NOT_SAVED, DesiredStateWriter
from edgekube.lib.problems import Problems
from tests.support.tasks import running
from tests.support.waiting import until


async def test_second_run_stores_and_acknowledges_the_batch_of_a_crashed_run():
    file = Mock(has_outdated_copy=False)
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
    steps = Mock(has_outdated_copy=False)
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


async def test_unwritable_copy_is_a_problem_until_a_retry_has_written_it(tmp_path, monkeypatch):
    monkeypatch.setattr(f"{DesiredStateWriter.__module__}.RETRY_SECONDS", 0.01)
    (tmp_path / "copies").touch()
    acks = []
    problems = Problems()
    file = DesiredStateFile(tmp_path)
    writer = DesiredStateWriter(file, Mock(), is_complete=False, send_ack=acks.append, problems=problems)
    writer.add(Record(complete=True))
    writer.write_soon(acknowledge=True)
    async with running(writer.run()):
        await until(lambda: problems.current, "the problem is reported")
        assert ([each.reason for each in problems.current], len(acks)) == ([NOT_SAVED], 1)
        (tmp_path / "copies").unlink()
        await until(lambda: not problems.current, "the problem has ended")
    (tmp_path / "objects.log").unlink()
    assert DesiredStateFile(tmp_path).load().complete


async def test_unwritable_copy_is_reported_without_a_message_from_the_server(tmp_path):
    (tmp_path / "copies").touch()
    DesiredStateFile(tmp_path).append(Record(complete=True))
    file = DesiredStateFile(tmp_path)
    file.load()
    problems = Problems()
    writer = DesiredStateWriter(file, Mock(), is_complete=True, send_ack=Mock(), problems=problems)
    async with running(writer.run()):
        await until(lambda: problems.current, "the problem is reported")


async def test_unwritable_copy_delays_no_change_and_is_not_retried_for_each_message(monkeypatch):
    monkeypatch.setattr(f"{DesiredStateWriter.__module__}.RETRY_SECONDS", 3600)
    file = Mock(has_outdated_copy=True)
    file.update_copy.side_effect = OSError("the disk is full")
    acks = []
    problems = Problems()
    writer = DesiredStateWriter(file, Mock(), is_complete=False, send_ack=acks.append, problems=problems)
    writer.write_soon(acknowledge=False)
    async with running(writer.run()):
        await until(lambda: problems.current, "the problem is reported")
        for complete in (True, False):
            acks.clear()
            writer.add(Record(complete=complete))
            writer.write_soon(acknowledge=True)
            await until(lambda: acks, "the change is acknowledged")
    assert (file.append.call_count, file.update_copy.call_count) == (2, 1)
    assert problems.current
