"""Tests the control loop's retries, backoff, and isolation of a failing object."""

import asyncio

import pytest

from edgekube.api.errors import Conflict, Forbidden, Invalid, RequestEntityTooLarge
from edgekube.api.resource import Key
from edgekube.client.base import Unreachable
from edgekube.client.control.object_cache import ObjectCache
from edgekube.client.control.reconcile import Controller, TerminalError
from edgekube.lib.tasks import TaskGroup
from tests.support.memory import reference_cycles
from tests.support.tasks import running

pytestmark = pytest.mark.looptime

POD = Key("default", "web")


class ScriptedReconciler:
    """A reconciler that returns or raises scripted results and records the time of each call."""

    def __init__(self, *answers):
        self.answers = list(answers)
        self.calls = []

    async def reconcile(self, key):
        self.calls.append(asyncio.get_running_loop().time())
        answer = self.answers.pop(0) if self.answers else None
        if isinstance(answer, Exception):
            raise answer
        return answer


async def run(script, seconds=200, keys=(POD,)):
    controller = Controller("test", script)
    for key in keys:
        controller.queue.add(key)
    try:
        async with asyncio.timeout(seconds):
            await controller.run()
    except TimeoutError:
        pass
    return script.calls


async def test_failed_reconcile_is_retried_with_exponential_backoff():
    calls = await run(ScriptedReconciler(OSError("a"), OSError("b"), OSError("c")))
    assert calls == pytest.approx([0, 0.005, 0.015, 0.035], abs=1e-3)


@pytest.mark.parametrize(
    "error", [Invalid("no image"), RequestEntityTooLarge("2 MB"), TerminalError("never")]
)
async def test_terminal_reconcile_error_is_retried_only_after_five_minutes(error):
    assert await run(ScriptedReconciler(error), 400) == pytest.approx([0, 300], abs=1e-3)


@pytest.mark.parametrize("error", [Conflict("changed"), Forbidden("not yet"), Unreachable("cut")])
async def test_transient_reconcile_error_is_retried_quickly(error):
    assert len(await run(ScriptedReconciler(error), 1)) == 2


async def test_controller_requeues_after_the_delay_that_reconcile_returns():
    assert await run(ScriptedReconciler(30.0)) == pytest.approx([0, 30], abs=1e-3)


async def test_one_failing_object_does_not_block_reconciling_others():
    class FailsForOnePod(ScriptedReconciler):
        async def reconcile(self, key):
            await super().reconcile(key)
            if key == POD:
                raise OSError("bad")

    script = FailsForOnePod()
    calls = await run(script, 0.001, (POD, Key("default", "good")))
    assert len(calls) == 2


async def test_controller_waits_for_its_caches_to_sync():
    script = ScriptedReconciler()
    reader = ObjectCache()
    controller = Controller("test", script)
    controller.watch(reader, lambda _: [POD])
    controller.queue.add(POD)
    task = asyncio.create_task(controller.run())
    await asyncio.sleep(5)
    assert script.calls == []
    reader.replace(())
    await asyncio.sleep(1)
    assert len(script.calls) == 1
    task.cancel()


async def test_controller_never_reconciles_one_key_concurrently():
    class Slow:
        active = 0
        most = 0
        total = 0

        async def reconcile(self, _key):
            self.active += 1
            self.total += 1
            self.most = max(self.most, self.active)
            await asyncio.sleep(1)
            self.active -= 1

    slow = Slow()
    controller = Controller("test", slow, workers=4)
    task = asyncio.create_task(controller.run())
    for _ in range(5):
        controller.queue.add(POD)
        await asyncio.sleep(0.3)
    await asyncio.sleep(5)
    assert (slow.most, slow.total) == (1, 3)
    task.cancel()


async def test_controller_stops_even_if_its_reconciler_turns_the_cancellation_into_another_exception():
    class Interrupted(ScriptedReconciler):
        async def reconcile(self, key):
            await super().reconcile(key)
            if len(self.calls) > 1:
                pytest.fail("the controller kept running after it was canceled")
            try:
                await asyncio.sleep(1000)
            finally:
                raise TerminalError("as a TaskGroup does")

    await run(Interrupted())


async def test_error_from_a_task_group_of_a_reconciler_leaves_no_reference_cycle():
    class GroupReconciler(ScriptedReconciler):
        async def reconcile(self, key):
            try:
                async with TaskGroup() as group:
                    group.create_task(super().reconcile(key))
            except ExceptionGroup as errors:
                raise errors.exceptions[0] from errors

    reconciler = GroupReconciler()
    controller = Controller("test", reconciler)
    async with running(controller.run()):
        with reference_cycles() as cycles:
            reconciler.answers.append(Conflict("changed"))
            controller.queue.add(POD)
            await asyncio.sleep(1)
    assert len(reconciler.calls) == 2
    assert not cycles


async def test_key_whose_reconcile_was_interrupted_is_reconciled_by_the_next_run():
    keys = []

    class Hanging:
        async def reconcile(self, key):
            keys.append(key)
            await asyncio.Event().wait()

    controller = Controller("test", Hanging())
    controller.queue.add(POD)
    for _ in range(2):
        async with running(controller.run()):
            await asyncio.sleep(1)
    assert keys == [POD, POD]


class SlowInOneNamespace:
    """A reconciler that needs a minute for each key of the namespace "slow", and a second for the others."""

    def __init__(self):
        self.started = []
        self.running = 0
        self.most_running = 0

    async def reconcile(self, key):
        self.started.append(key)
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        await asyncio.sleep(60 if key.namespace == "slow" else 1)
        self.running -= 1


def add_keys(controller, namespace, count):
    keys = [Key(namespace, str(number)) for number in range(count)]
    for key in keys:
        controller.queue.add(key)
    return keys


@pytest.mark.attack("user", "keeps all workers of a controller busy")
async def test_namespace_that_occupies_all_workers_does_not_delay_another_one():
    reconciler = SlowInOneNamespace()
    controller = Controller("test", reconciler, workers=4)
    async with running(controller.run()):
        slow = add_keys(controller, "slow", 100)
        await asyncio.sleep(1)
        assert reconciler.started == slow[:4]
        other = add_keys(controller, "other", 10)
        await asyncio.sleep(20)
        assert reconciler.started == slow[:4] + other
        await asyncio.sleep(25 * 60)
        assert reconciler.started == slow[:4] + other + slow[4:]
    assert reconciler.most_running == 5


async def test_single_worker_alternates_between_namespaces_and_never_runs_two_keys():
    reconciler = SlowInOneNamespace()
    controller = Controller("test", reconciler)
    add_keys(controller, "slow", 3)
    add_keys(controller, "other", 2)
    async with running(controller.run()):
        await asyncio.sleep(600)
    assert [key.namespace for key in reconciler.started] == ["slow", "other", "slow", "other", "slow"]
    assert reconciler.most_running == 1
