"""What may take long for one request runs in a thread; all else stays in the event loop, where it costs least."""

import asyncio
import sys
import threading
from functools import partial

import pytest

from edgekube.apiserver.base import codec
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.user import User
from edgekube.apiserver.endpoints.protobuf import PROTOBUF, encoded
from edgekube.lib import workers
from edgekube.lib.formats import yaml
from tests.support.apiserver.connections import MAPS

ADMISSION = "/apis/admissionregistration.k8s.io/v1"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
APPLY = "application/apply-patch+yaml"
FEW = 1
MANY = 6000


def config_map(name, keys, value="v"):
    data = {f"k{number}": value for number in range(keys)}
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}


async def calls_in_loop(work):
    """Return the calls, also of built-in functions, that the event loop's thread makes for `work`, by name."""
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


async def test_the_loop_does_nothing_for_each_value_of_a_large_object(api, policy):
    for name in ("first", "second"):  # Tables are read at their first use.
        calls = [
            len(await calls_in_loop(api.send(method, path, body, **headers)))
            for method, path, body, headers in requests(name, MANY)
        ]
    assert max(calls) < MANY, calls


async def test_small_objects_need_no_thread_nor_does_json_that_is_sent_as_yaml(api):
    for method, path, body, headers in list(requests("small", FEW))[:4]:
        assert "WorkerThreads.run" not in await calls_in_loop(api.send(method, path, body, **headers))
    assert codec.from_yaml(b'{"a":1,"a":2}').duplicates == ['line 1: key "a" already set in map']
    assert codec.from_yaml(b"{a: 1}") == {"a": 1}


async def test_rules_in_cel_are_neither_compiled_nor_evaluated_in_the_loop(api):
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


async def test_a_namespace_has_one_thread_even_if_it_gives_up_waiting():
    threads = workers.WorkerThreads()
    release = threading.Event()
    begun = []

    def hold():
        begun.append(True)
        release.wait(60)

    accounts = [User(f"system:serviceaccount:team:{name}", ()) for name in "abc"]
    tasks = [asyncio.create_task(threads.run(owner_of(account), hold)) for account in accounts]
    try:
        while not begun:
            await asyncio.sleep(0.001)
        tasks[0].cancel()
        assert await threads.run("joe", sys.getswitchinterval) == pytest.approx(workers.SWITCH_SECONDS, 0.1)
        assert len(begun) == 1
    finally:
        release.set()
        await asyncio.wait(tasks)
    assert sys.getswitchinterval() == pytest.approx(workers.DEFAULT_SWITCH_SECONDS, 0.1)


async def test_two_busy_namespaces_do_not_go_before_a_third():
    threads = workers.WorkerThreads()
    release = threading.Event()
    order = []

    def work(owner):
        order.append(owner)
        release.wait(60)

    owners = [*"ab" * 10, "c"]
    tasks = [asyncio.create_task(threads.run(owner, partial(work, owner))) for owner in owners]
    await asyncio.sleep(0)
    release.set()
    await asyncio.gather(*tasks)
    assert order.index("c") <= workers.THREADS + 1


@pytest.mark.parametrize("turns", range(4))
async def test_who_gives_up_at_any_moment_keeps_no_thread(turns):
    threads = workers.WorkerThreads()
    first = asyncio.create_task(threads.run("a", int))
    others = [asyncio.create_task(threads.run("a", int)) for _ in range(2)]
    await (asyncio.sleep(0) if turns == 0 else first)
    for _ in range(turns - 1):
        await asyncio.sleep(0)
    others[0].cancel()
    assert await asyncio.gather(first, others[1]) == [0, 0]
