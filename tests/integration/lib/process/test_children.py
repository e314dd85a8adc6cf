"""Tests how helper programs are started and stopped."""

import asyncio
import os
import signal

import psutil
import pytest

from edgekube.lib.process import children, liveness
from edgekube.lib.process.children import Program, ProgramFailed, ProgramHung, running
from edgekube.lib.process.programs import run_program
from tests.support.waiting import until


def shell(script, **settings):
    return Program(("sh", "-c", script), **settings)


async def failure_of(program):
    with pytest.raises(ProgramFailed) as failure:
        async with running(program) as child:
            await child.wait_until_ready(asyncio.Event().wait(), seconds=60)
    return str(failure.value)


async def test_missing_program_is_a_failure():
    assert "No such file" in await failure_of(Program(("/nonexistent",)))


async def test_failure_has_the_last_output_and_the_environment_is_not_inherited(monkeypatch):
    monkeypatch.setenv("TOKEN", "secret")
    received = []
    program = shell("echo one; printf tw; echo o$TOKEN >&2; exit 3", output=received.append)
    assert await failure_of(program) == "it exited with code 3: two"
    assert "".join(received) == "one\ntwo\n"


async def test_log_file_explains_only_the_run_that_wrote_it(tmp_path):
    log = tmp_path / "log"
    assert await failure_of(shell("echo broken; exit 1", output=log)) == "it exited with code 1: broken"
    assert await failure_of(shell("exit 2", output=log)) == "it exited with code 2"
    assert log.read_text() == "broken\n"


async def test_program_runs_if_its_log_cannot_be_created(tmp_path):
    assert await failure_of(shell("exit 2", output=tmp_path / "missing" / "log")) == "it exited with code 2"


async def test_exit_is_noticed_while_a_grandchild_holds_the_output():
    message = await failure_of(shell("sleep 100 & echo $!"))
    os.kill(int(message.removeprefix("it exited with code 0: ")), signal.SIGKILL)


async def test_program_that_does_not_become_ready_fails_and_is_terminated():
    async with running(Program(("sleep", "100"))) as child:
        with pytest.raises(ProgramFailed, match="did not start within"):
            await child.wait_until_ready(asyncio.Event().wait(), seconds=0.01)
    assert child.exit_code == -signal.SIGTERM


@pytest.mark.parametrize(("cancellations", "timeout"), [(1, 0.01), (2, 1000)])
async def test_canceled_block_kills_a_program_that_ignores_sigterm(monkeypatch, cancellations, timeout):
    monkeypatch.setattr(children, "STOP_TIMEOUT_SECONDS", timeout)
    output = []
    started = []

    async def run():
        async with running(shell("trap '' TERM; echo; exec sleep 100", output=output.append)) as child:
            started.append(child)
            await asyncio.Event().wait()

    task = asyncio.create_task(run())
    await until(lambda: output and started)
    for _ in range(cancellations):
        task.cancel()
        await asyncio.sleep(0)
    await asyncio.wait([task])
    assert task.cancelled()
    assert started[0].exit_code == -signal.SIGKILL


@pytest.mark.parametrize("script", ["echo $$; kill -STOP $$", "sh -c 'echo $$; kill -STOP $$' & wait"])
async def test_stopped_program_or_worker_is_killed(monkeypatch, script):
    monkeypatch.setattr(liveness, "SAMPLE_SECONDS", 0.001)
    output = []
    async with asyncio.timeout(10), running(shell(script, output=output.append)) as child:
        with pytest.raises(ProgramHung):
            await child.raise_on_exit()
    assert child.exit_code == -signal.SIGKILL
    await until(lambda: liveness.thread_states(int(output[0])) <= {"Z"})


async def test_sleeping_worker_is_killed_with_its_hung_program_but_other_children_are_not(monkeypatch):
    monkeypatch.setattr(liveness, "SAMPLE_SECONDS", 0.001)
    script = "exec 3<&0; (read line <&3) & cat <&3 & wait"
    async with asyncio.timeout(10), running(shell(script, stdin=asyncio.subprocess.PIPE)) as child:
        parent = psutil.Process(child.pid)
        await until(lambda: sorted(each.name() for each in parent.children()) == ["cat", "sh"])
        worker, other = liveness.children_of(child.pid)
        keep_open = os.dup(child.stdin.get_extra_info("pipe").fileno())
        with os.fdopen(keep_open, "wb"):
            with pytest.raises(ProgramHung):
                await child.raise_on_exit(asyncio.Event().wait)
            await until(lambda: liveness.thread_states(worker) <= {"Z"})
            assert liveness.thread_states(other) == {"S"}


@pytest.mark.parametrize("script", ["kill -STOP $$", "sh -c 'kill -STOP $$' & wait"])
async def test_stopped_command_is_killed(monkeypatch, script):
    monkeypatch.setattr(liveness, "SAMPLE_SECONDS", 0.001)
    async with asyncio.timeout(10):
        assert (await run_program("sleep", "0.1")).exit_code == 0
        with pytest.raises(OSError, match="sh hung and was killed"):
            await run_program("sh", "-c", script)
