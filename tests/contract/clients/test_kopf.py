"""Runs a real kopf operator with handlers, finalizers, status updates, timers and child objects."""

import asyncio
import threading

import pytest
import yaml

kopf = pytest.importorskip("kopf")

DEFINITION = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: lamps.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: lamps, singular: lamp, kind: Lamp, shortNames: [lp]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: {status: {}}
    additionalPrinterColumns: [{name: Color, type: string, jsonPath: .spec.color}]
    schema:
      openAPIV3Schema:
        type: object
        properties:
          spec: {type: object, properties: {color: {type: string}}, required: [color]}
          status: {type: object, x-kubernetes-preserve-unknown-fields: true}
"""


def lamp_registry(calls):
    """Return the operator's handler registry. The handlers record their calls in `calls`."""
    registry = kopf.OperatorRegistry()
    kinds = ("example.com", "v1", "lamps")

    @kopf.on.startup(registry=registry)
    def configure(settings, **_):
        settings.posting.enabled = True
        settings.persistence.finalizer = "example.com/lamp-operator"
        settings.watching.server_timeout = 30

    @kopf.on.create(*kinds, registry=registry, id="create")
    def create(spec, name, patch, body, **_):
        kopf.info(body, reason="Lit", message="the lamp is on")
        calls.append(("create", name, spec["color"]))
        patch.status["lit"] = spec["color"]
        return {"color": spec["color"]}

    @kopf.on.create(*kinds, registry=registry, id="child")
    async def child(name, body, **_):
        template = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {}}
        kopf.adopt(template, owner=body)
        calls.append(("child", template["metadata"]["ownerReferences"][0]["kind"], ""))

    @kopf.on.field(*kinds, field="spec.color", registry=registry)
    def recolor(old, new, name, patch, **_):
        if old is not None:
            calls.append(("recolor", name, f"{old}>{new}"))
            patch.status["lit"] = new

    @kopf.timer(*kinds, interval=0.2, registry=registry, id="tick")
    def tick(name, status, patch, **_):
        # On a busy machine, endless updates would keep kopf from removing its finalizer without a conflict.
        if (ticks := status.get("ticks", 0)) < 2:
            patch.status["ticks"] = ticks + 1

    @kopf.on.delete(*kinds, registry=registry)
    def delete(name, **_):
        calls.append(("delete", name, ""))

    @kopf.on.event("", "v1", "configmaps", registry=registry, annotations={"watch": "me"})
    def event(name, **more):
        calls.append(("event", name, more["type"] or "listed"))

    return registry


@pytest.fixture
async def operator(cluster):
    """Run the operator and provide the list of its handler calls."""
    calls = []
    ready = threading.Event()
    stop = threading.Event()
    registry = lamp_registry(calls)

    @kopf.on.login(registry=registry)
    def login(**_):
        return kopf.ConnectionInfo(
            server=cluster.url,
            ca_data=cluster.ca.certificate.decode(),
            scheme="Bearer",
            token="admin-token",
            default_namespace="default",
        )

    await cluster.kubectl("create", "-f", "-", stdin=DEFINITION)
    await cluster.kubectl("wait", "--for=condition=Established", "crd/lamps.example.com")
    # kopf needs its own thread and event loop, because on exit it cancels every task that started after it.
    flags = {"ready_flag": ready, "stop_flag": stop}
    settings = kopf.OperatorSettings()
    # If a timer is running when its object is deleted, kopf checks it again only after 60 seconds by default.
    settings.background.cancellation_polling = 0.5
    work = kopf.operator(
        registry=registry, settings=settings, standalone=True, namespaces=["default"], **flags
    )
    thread = threading.Thread(target=asyncio.run, args=(work,))
    thread.start()
    assert await asyncio.to_thread(ready.wait, 20)
    yield calls
    stop.set()
    await asyncio.to_thread(thread.join, 20)
    assert not thread.is_alive()


async def test_kopf_operator_handles_the_full_lifecycle_of_a_custom_resource(cluster, operator):
    run = cluster.kubectl
    calls = operator

    async def lamp(path):
        return await run("get", "lamp", "red", "-o", f"jsonpath={path}")

    def wait_for_call(*call):
        async def check():
            return call in calls

        return cluster.eventually(check)

    async def wait_for_field(path, value):
        async def check():
            return await lamp(path) == value

        await cluster.eventually(check)

    body = {
        "apiVersion": "example.com/v1",
        "kind": "Lamp",
        "metadata": {"name": "red"},
        "spec": {"color": "red"},
    }
    await run("apply", "-f", "-", stdin=yaml.safe_dump(body))
    await wait_for_call("create", "red", "red")
    await wait_for_call("child", "Lamp", "")
    await wait_for_field("{.status.lit}", "red")
    await wait_for_field("{.status.create.color}", "red")
    assert await lamp("{.metadata.finalizers}") == '["example.com/lamp-operator"]'
    await run("apply", "-f", "-", stdin=yaml.safe_dump(body | {"spec": {"color": "blue"}}))
    await wait_for_call("recolor", "red", "red>blue")
    await wait_for_field("{.status.lit}", "blue")
    assert "blue" in await run("get", "lp")

    async def ticking():
        return int(await lamp("{.status.ticks}") or 0) >= 2

    await cluster.eventually(ticking)
    await run("create", "configmap", "other")
    await run("create", "configmap", "mine")
    await run("annotate", "configmap", "mine", "watch=me")
    await wait_for_call("event", "mine", "MODIFIED")
    assert not [call for call in calls if call[1] == "other"]
    # kubectl waits until the operator has run its handler and removed the finalizer.
    await run("delete", "lamp", "red", "--timeout=20s")
    assert ("delete", "red", "") in calls

    async def event_posted():
        return "the lamp is on" in await run("get", "events")

    await cluster.eventually(event_posted)
