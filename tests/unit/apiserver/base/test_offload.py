"""Tests that slow work for a request runs in a worker thread.

All other work stays in the event loop, where it is cheapest.
"""

import asyncio
import sys
import threading
from functools import partial
from unittest.mock import patch

import pytest

from edgekube.apiserver.base import codec
from edgekube.apiserver.base.negotiation import PROTOBUF
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.user import User
from edgekube.lib import workers
from edgekube.lib.formats import yaml
from tests.support.apiserver.connections import MAPS
from tests.support.apiserver.protobuf import encoded

ADMISSION = "/apis/admissionregistration.k8s.io/v1"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
APPLY = "application/apply-patch+yaml"
SMALL_KEY_COUNT = 1
LARGE_KEY_COUNT = 6000


def config_map(name, keys, value="v"):
    data = {f"k{number}": value for number in range(keys)}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}


async def calls_in_loop(work):
    """Return the names of the calls that the event loop's thread makes while it awaits `work`.

    Calls of built-in functions are included.
    """
    calls = []
    sys.setprofile(lambda frame, event, _: "call" in event and calls.append(frame.f_code.co_qualname))
    try:
        response = await work
    finally:
        sys.setprofile(None)
    assert response.code < 300, response.body
    return calls


@pytest.fixture
async def policy(api):
    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["*"], "resources": ["configmaps"]}
    spec = {
        "matchConstraints": {"resourceRules": [rule]},
        "matchConditions": [{"name": "all", "expression": "object.data.all(key, key != 'x')"}],
        "validations": [{"expression": "object.data.all(key, key != 'y')"}],
    }
    await api.post(f"{ADMISSION}/validatingadmissionpolicies", {"metadata": {"name": "p"}, "spec": spec})
    binding = {"metadata": {"name": "p"}, "spec": {"policyName": "p", "validationActions": ["Deny"]}}
    await api.post(f"{ADMISSION}/validatingadmissionpolicybindings", binding)


def requests(name, keys):
    one = f"{MAPS}/{name}"
    applied = f"{MAPS}/{name}?fieldManager=m&force=true"
    yield "POST", MAPS, config_map(name, keys), {}
    yield "PUT", one, encoded(config_map(name, keys, "a")), {"content_type": PROTOBUF}
    yield "PATCH", one, {"data": {"k0": "b"}}, {"content_type": "application/strategic-merge-patch+json"}
    yield "PATCH", applied, config_map(name, keys, "c"), {"content_type": APPLY}
    yield "PATCH", applied, yaml.dump(config_map(name, keys, "d")).encode(), {"content_type": APPLY}
    yield "PUT", one, yaml.dump(config_map(name, keys)).encode(), {"content_type": "application/yaml"}
    yield "GET", one, None, {"accept": "application/yaml"}
    yield "GET", MAPS, None, {"accept": "application/yaml"}


async def test_large_request_bodies_are_processed_outside_the_event_loop(api, policy):
    # The first pass loads the lookup tables.
    for name, keys in (("first", SMALL_KEY_COUNT), ("second", LARGE_KEY_COUNT)):
        calls = [
            len(await calls_in_loop(api.send(method, path, body, **headers)))
            for method, path, body, headers in requests(name, keys)
        ]
    assert max(calls) < LARGE_KEY_COUNT, calls


async def test_small_json_body_is_decoded_without_a_worker_thread_even_with_yaml_content_type(api):
    for method, path, body, headers in list(requests("small", SMALL_KEY_COUNT))[:4]:
        assert "WorkerThreads.run" not in await calls_in_loop(api.send(method, path, body, **headers))
    assert codec.from_yaml(b'{"a":1,"a":2}').duplicates == ['line 1: key "a" already set in map']
    assert codec.from_yaml(b"{a: 1}") == {"a": 1}


async def test_cel_rules_are_compiled_and_evaluated_outside_the_event_loop(api):
    rules = [{"rule": "self.n > 0", "message": "m" * 40_000}]
    spec = {"type": "object", "properties": {"n": {"type": "integer"}}, "x-kubernetes-validations": rules}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}
    definition = {
        "group": "x.io",
        "scope": "Cluster",
        "names": {"plural": "ws", "kind": "W"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }

    async def define_and_use():
        await api.post(DEFINITIONS, {"metadata": {"name": "ws.x.io"}, "spec": definition})
        while (await api.send("GET", "/apis/x.io/v1/ws")).code != 200:
            await asyncio.sleep(0.001)
        await api.post("/apis/x.io/v1/ws", {"metadata": {"name": "w"}, "spec": {"n": 0}}, 422)
        return await api.send("POST", "/apis/x.io/v1/ws", {"metadata": {"name": "w"}, "spec": {"n": 1}})

    assert not {"compile_expression", "Program.evaluate"} & set(await calls_in_loop(define_and_use()))


async def test_requests_from_one_namespace_use_at_most_one_worker_thread_even_after_cancellation():
    threads = workers.WorkerThreads()
    release = threading.Event()
    started = []

    def hold():
        started.append(True)
        release.wait(60)

    accounts = [User(f"system:serviceaccount:team:{name}", ()) for name in "abc"]
    tasks = [asyncio.create_task(threads.run(owner_of(account), hold)) for account in accounts]
    try:
        while not started:
            await asyncio.sleep(0.001)
        tasks[0].cancel()
        assert await threads.run("joe", sys.getswitchinterval) == pytest.approx(workers.SWITCH_SECONDS, 0.1)
        assert len(started) == 1
    finally:
        release.set()
        await asyncio.wait(tasks)
    assert sys.getswitchinterval() == pytest.approx(workers.DEFAULT_SWITCH_SECONDS, 0.1)


async def test_two_busy_namespaces_cannot_keep_a_third_namespace_from_getting_an_api_server_worker_thread():
    threads = workers.WorkerThreads()
    loop = asyncio.get_running_loop()
    # A thread may start late on a busy machine, so record the order in which the calls are handed over.
    with patch.object(loop, "run_in_executor", wraps=loop.run_in_executor) as hand_over:
        await asyncio.gather(*(threads.run(owner, partial(str, owner)) for owner in [*"ab" * 10, "c"]))
    order = [call.args[1]() for call in hand_over.call_args_list]
    assert order.index("c") <= workers.MAX_THREADS + 1


@pytest.mark.parametrize("iterations", range(4))
async def test_canceling_a_task_that_waits_for_a_worker_thread_does_not_block_later_tasks(iterations):
    threads = workers.WorkerThreads()
    first = asyncio.create_task(threads.run("a", int))
    others = [asyncio.create_task(threads.run("a", int)) for _ in range(2)]
    await (asyncio.sleep(0) if iterations == 0 else first)
    for _ in range(iterations - 1):
        await asyncio.sleep(0)
    others[0].cancel()
    assert await asyncio.gather(first, others[1]) == [0, 0]


@pytest.mark.parametrize(
    ("namespace", "owner_count"), [("edgekube-users", 2), ("team", 1), ("edgekube-users-2", 1)]
)
def test_only_accounts_of_the_user_command_are_separate_owners(namespace, owner_count):
    accounts = [User(f"system:serviceaccount:{namespace}:{name}", ()) for name in ("ann", "bob")]
    assert len(set(map(owner_of, accounts))) == owner_count
