"""Conformance tests for namespaces, quotas, LimitRanges and garbage collection ([sig-api-machinery])."""

import asyncio

import pytest

SELECTOR = {"matchLabels": {"app": "x"}}


def template(pod):
    manifest = pod("t", labels={"app": "x"})
    return {"metadata": {"labels": {"app": "x"}}, "spec": manifest["spec"]}


async def test_deleting_a_namespace_deletes_its_pods_and_services(api, unique, pod):
    path = f"/api/v1/namespaces/{unique}"
    await api.post("/api/v1/namespaces", {"metadata": {"name": unique}})
    await api.wait_for(f"{path}/serviceaccounts/default")
    await api.post(f"{path}/pods", pod("p"))
    await api.post(f"{path}/services", {"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}})
    await api.delete(path)
    await api.wait_until_deleted(path)
    await api.post("/api/v1/namespaces", {"metadata": {"name": unique}})
    assert await api.items(f"{path}/pods") == []
    assert await api.items(f"{path}/services") == []
    await api.delete(path)


async def test_namespace_deletion_waits_for_pods_before_deleting_other_objects(api, pod):
    held = pod("p", terminationGracePeriodSeconds=0)
    held["metadata"]["finalizers"] = ["x.io/hold"]
    await api.post(f"{api.base}/pods", held)
    await api.post(f"{api.base}/configmaps", {"metadata": {"name": "c"}})
    await api.delete(api.base)
    await api.wait_for(api.base, lambda tree: tree["status"].get("conditions"))
    assert (await api.get(f"{api.base}/pods/p"))["metadata"]["deletionTimestamp"]
    await api.get(f"{api.base}/configmaps/c")
    await api.patch(f"{api.base}/pods/p", {"metadata": {"finalizers": None}})
    await api.wait_until_deleted(api.base)


async def test_terminating_namespace_rejects_new_objects(api, unique):
    path = f"/api/v1/namespaces/{unique}"
    await api.post("/api/v1/namespaces", {"metadata": {"name": unique}})
    held = {"metadata": {"name": "held", "finalizers": ["x.io/hold"]}}
    await api.post(f"{path}/configmaps", held)
    await api.delete(path)
    await api.wait_for(path, lambda tree: tree["status"]["phase"] == "Terminating")
    status = await api.post(f"{path}/configmaps", {"metadata": {"name": "late"}}, 403)
    assert "because it is being terminated" in status["message"]

    def is_reported(tree):
        conditions = {c["type"]: c["status"] for c in tree["status"].get("conditions") or ()}
        return conditions.get("NamespaceFinalizersRemaining") == "True"

    await api.wait_for(path, is_reported)
    await api.patch(f"{path}/configmaps/held", {"metadata": {"finalizers": None}})
    await api.wait_until_deleted(path)


async def test_namespace_can_be_patched_finalized_and_have_its_status_updated(api, unique):
    path = f"/api/v1/namespaces/{unique}"
    namespace = await api.post("/api/v1/namespaces", {"metadata": {"name": unique}})
    assert namespace["status"]["phase"] == "Active"
    assert namespace["metadata"]["labels"] == {"kubernetes.io/metadata.name": unique}
    assert namespace["spec"]["finalizers"] == ["kubernetes"]
    patched = await api.patch(path, {"metadata": {"labels": {"testLabel": "testValue"}}})
    assert patched["metadata"]["labels"]["testLabel"] == "testValue"
    condition = {"type": "StatusPatch", "status": "True", "reason": "E2E", "message": "by a test"}
    patched = await api.patch(f"{path}/status", {"status": {"conditions": [condition]}})
    assert patched["status"]["conditions"][0]["type"] == "StatusPatch"

    def update(tree):
        tree["status"]["conditions"].append({**condition, "type": "StatusUpdate"})

    updated = await api.update(f"{path}/status", update)
    assert [c["type"] for c in updated["status"]["conditions"]] == ["StatusPatch", "StatusUpdate"]
    tree = await api.get(path)
    tree["spec"]["finalizers"] = ["kubernetes", "e2e.example.com/fake"]
    namespace = await api.put(f"{path}/finalize", tree)
    assert "e2e.example.com/fake" in namespace["spec"]["finalizers"]
    tree = await api.get(path)
    tree["spec"]["finalizers"] = ["kubernetes"]
    namespace = await api.put(f"{path}/finalize", tree)
    assert namespace["spec"]["finalizers"] == ["kubernetes"]
    await api.delete(path)


# ---- ResourceQuota ----

QUOTA = {
    "pods": "3",
    "services": "3",
    "replicationcontrollers": "3",
    "secrets": "10",
    "configmaps": "10",
    "persistentvolumeclaims": "2",
    "requests.storage": "5Gi",
    "count/replicasets.apps": "3",
    "requests.cpu": "1",
}


async def quota(api, hard, **spec):
    path = f"{api.base}/resourcequotas"
    await api.post(path, {"metadata": {"name": "q"}, "spec": {"hard": hard, **spec}})
    return await api.wait_for(f"{path}/q", lambda tree: tree.get("status", {}).get("hard") == hard)


async def wait_for_usage(api, **expected):
    """Wait until the quota's status reports the expected usage."""
    names = {name.replace("_", "/"): value for name, value in expected.items()}

    def is_reported(tree):
        found = tree["status"]["used"]
        return all(found.get(name) == value for name, value in names.items())

    return (await api.wait_for(f"{api.base}/resourcequotas/q", is_reported))["status"]["used"]


COUNTED_OBJECTS = {
    "services": ("v1", "services", {"spec": {"ports": [{"port": 80}]}}),
    "secrets": ("v1", "secrets", {"data": {"a": "Yg=="}}),
    "configmaps": ("v1", "configmaps", {"data": {"a": "b"}}),
    "persistentvolumeclaims": (
        "v1",
        "persistentvolumeclaims",
        {
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}},
                "storageClassName": "none",
            }
        },
    ),
}


@pytest.mark.parametrize("name", COUNTED_OBJECTS)
async def test_resource_quota_usage_follows_object_creation_and_deletion(api, name):
    await quota(api, QUOTA)
    group, plural, content = COUNTED_OBJECTS[name]
    before = int((await api.get(f"{api.base}/resourcequotas/q"))["status"]["used"][name])
    path = api.collection_path(group, plural)
    await api.post(path, {"metadata": {"name": "thing"}, **content})
    await wait_for_usage(api, **{name: str(before + 1)})
    await api.delete(f"{path}/thing")
    if name == "persistentvolumeclaims":
        await api.wait_until_deleted(f"{path}/thing")
    await wait_for_usage(api, **{name: str(before)})


@pytest.mark.parametrize(
    ("group", "plural", "name"),
    [
        ("v1", "replicationcontrollers", "replicationcontrollers"),
        ("apps/v1", "replicasets", "count_replicasets.apps"),
    ],
)
async def test_resource_quota_counts_replication_controllers_and_replica_sets(api, pod, group, plural, name):
    await quota(api, QUOTA)
    selector = {"app": "x"} if group == "v1" else SELECTOR
    body = {
        "metadata": {"name": "c"},
        "spec": {"replicas": 0, "selector": selector, "template": template(pod)},
    }
    await api.post(api.collection_path(group, plural), body)
    await wait_for_usage(api, **{name: "1"})
    await api.delete(f"{api.collection_path(group, plural)}/c")
    await wait_for_usage(api, **{name: "0"})


def pod_with_cpu_request(pod, name, cpu, **spec):
    manifest = pod(name, schedulingGates=[{"name": "x.io/wait"}], **spec)
    manifest["spec"]["containers"][0]["resources"] = {"requests": {"cpu": cpu}}
    return manifest


async def test_resource_quota_tracks_and_enforces_pod_cpu_requests(api, pod):
    await quota(api, QUOTA)
    pods = f"{api.base}/pods"
    await api.post(pods, pod_with_cpu_request(pod, "a", "500m"))
    await wait_for_usage(api, pods="1", **{"requests.cpu": "500m"})
    status = await api.post(pods, pod_with_cpu_request(pod, "b", "600m"), 403)
    assert (
        "exceeded quota: q, requested: requests.cpu=600m, used: requests.cpu=500m, limited: requests.cpu=1"
        in status["message"]
    )
    status = await api.post(pods, pod("b"), 403)
    assert "must specify requests.cpu" in status["message"]
    await api.patch(f"{pods}/a", {"metadata": {"labels": {"a": "b"}}})
    await wait_for_usage(api, pods="1", **{"requests.cpu": "500m"})
    await api.delete(f"{pods}/a", {"gracePeriodSeconds": 0})
    await wait_for_usage(api, pods="0", **{"requests.cpu": "0"})


@pytest.mark.parametrize(
    ("scope", "inside", "outside"),
    [
        ("Terminating", {"activeDeadlineSeconds": 3600}, {}),
        ("NotTerminating", {}, {"activeDeadlineSeconds": 3600}),
        ("BestEffort", {}, None),
        ("NotBestEffort", None, {}),
    ],
)
async def test_scoped_resource_quota_counts_only_matching_pods(api, pod, scope, inside, outside):
    await quota(api, {"pods": "5"}, scopes=[scope])
    pods = f"{api.base}/pods"

    def make_pod(name, spec):
        if spec is None:
            return pod_with_cpu_request(pod, name, "1m")
        return pod(name, schedulingGates=[{"name": "x.io/wait"}], **spec)

    await api.post(pods, make_pod("out", outside))
    await api.post(pods, make_pod("in", inside))
    await wait_for_usage(api, pods="1")
    await api.delete(f"{pods}/in", {"gracePeriodSeconds": 0})
    await wait_for_usage(api, pods="0")


async def test_resource_quota_can_be_updated_and_deleted(api):
    await quota(api, {"pods": "5"})
    path = f"{api.base}/resourcequotas/q"
    await api.update(path, lambda tree: tree["spec"]["hard"].update({"pods": "7"}))
    await api.wait_for(path, lambda tree: tree["status"]["hard"] == {"pods": "7"})
    await api.delete(path)
    await api.get(path, 404)


# ---- LimitRange ----


async def test_limit_range_sets_container_defaults_and_enforces_bounds(api, pod):
    limit = {
        "type": "Container",
        "default": {"cpu": "500m", "memory": "500Mi"},
        "defaultRequest": {"cpu": "100m", "memory": "200Mi"},
        "min": {"cpu": "50m", "memory": "100Mi"},
        "max": {"cpu": "500m", "memory": "500Mi"},
    }
    path = f"{api.base}/limitranges"
    await api.post(path, {"metadata": {"name": "l"}, "spec": {"limits": [limit]}})
    created = await api.post(f"{api.base}/pods", pod("a", schedulingGates=[{"name": "x.io/wait"}]))
    resources = created["spec"]["containers"][0]["resources"]
    assert resources == {
        "limits": {"cpu": "500m", "memory": "500Mi"},
        "requests": {"cpu": "100m", "memory": "200Mi"},
    }
    partial = pod("b", schedulingGates=[{"name": "x.io/wait"}])
    partial["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "300m"}}
    resources = (await api.post(f"{api.base}/pods", partial))["spec"]["containers"][0]["resources"]
    assert resources["requests"] == {"cpu": "300m", "memory": "200Mi"}
    for cpu in ("10m", "600m"):
        wrong = pod("c")
        wrong["spec"]["containers"][0]["resources"] = {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}
        await api.post(f"{api.base}/pods", wrong, 403)
    await api.update(f"{path}/l", lambda tree: tree["spec"]["limits"][0].update({"min": {"cpu": "9m"}}))
    await api.delete(f"{path}/l")
    await api.get(f"{path}/l", 404)


# ---- Garbage collector ----


async def controller(api, pod, replicas=2):
    path = api.collection_path("v1", "replicationcontrollers")
    body = {
        "metadata": {"name": "rc"},
        "spec": {"replicas": replicas, "selector": {"app": "x"}, "template": template(pod)},
    }
    await api.post(path, body)
    await api.wait_for(f"{path}/rc", lambda tree: tree["status"]["replicas"] == replicas)
    return path


async def test_background_deletion_of_a_replication_controller_deletes_its_pods(api, pod):
    path = await controller(api, pod)
    await api.delete(f"{path}/rc", {"propagationPolicy": "Background"})
    await api.wait_until_deleted(f"{path}/rc")

    async def empty():
        return await api.items(f"{api.base}/pods") == []

    await api.until(empty)


async def test_orphan_deletion_of_a_replication_controller_keeps_its_pods(api, pod):
    path = await controller(api, pod)
    await api.delete(f"{path}/rc", {"propagationPolicy": "Orphan"})
    await api.wait_until_deleted(f"{path}/rc")
    await asyncio.sleep(0.2)
    found = await api.items(f"{api.base}/pods")
    assert len(found) == 2
    assert all("ownerReferences" not in item["metadata"] for item in found)


async def test_foreground_deletion_keeps_a_replication_controller_until_its_pods_are_deleted(api, pod):
    path = await controller(api, pod)
    held = (await api.items(f"{api.base}/pods"))[0]["metadata"]["name"]
    await api.patch(f"{api.base}/pods/{held}", {"metadata": {"finalizers": ["x.io/hold"]}})
    await api.delete(f"{path}/rc", {"propagationPolicy": "Foreground"})

    async def one_pod_left():
        return len(await api.items(f"{api.base}/pods")) == 1

    await api.until(one_pod_left)
    waiting = await api.get(f"{path}/rc")
    assert waiting["metadata"]["finalizers"] == ["foregroundDeletion"]
    assert "deletionTimestamp" in waiting["metadata"]
    await api.patch(f"{api.base}/pods/{held}", {"metadata": {"finalizers": None}})
    await api.wait_until_deleted(f"{path}/rc")
    assert await api.items(f"{api.base}/pods") == []


async def test_garbage_collector_keeps_an_object_that_still_has_another_owner(api):
    maps = f"{api.base}/configmaps"
    owners = [await api.post(maps, {"metadata": {"name": name}}) for name in ("one", "two")]
    references = [
        {"apiVersion": "v1", "kind": "ConfigMap", "name": o["metadata"]["name"], "uid": o["metadata"]["uid"]}
        for o in owners
    ]
    await api.post(maps, {"metadata": {"name": "both", "ownerReferences": references}})
    await api.post(maps, {"metadata": {"name": "first", "ownerReferences": references[:1]}})
    await api.delete(f"{maps}/one", {"propagationPolicy": "Background"})
    await api.wait_until_deleted(f"{maps}/first")
    assert (await api.get(f"{maps}/both"))["metadata"]["name"] == "both"


async def test_owner_reference_cycle_does_not_block_foreground_deletion(api):
    maps = f"{api.base}/configmaps"
    created = [await api.post(maps, {"metadata": {"name": f"c{n}"}}) for n in range(3)]
    for number, tree in enumerate(created):
        owner = created[number - 1]["metadata"]
        reference = {"apiVersion": "v1", "kind": "ConfigMap", "name": owner["name"], "uid": owner["uid"]}
        reference |= {"controller": True, "blockOwnerDeletion": True}
        await api.patch(f"{maps}/{tree['metadata']['name']}", {"metadata": {"ownerReferences": [reference]}})
    await api.delete(f"{maps}/c0", {"propagationPolicy": "Foreground"})
    for number in range(3):
        await api.wait_until_deleted(f"{maps}/c{number}")


async def scoped_quota(api, name, hard, **scope):
    """Create a scoped quota with a limit of 1, and return a function that waits for a given usage."""
    spec = {"hard": {hard: "1"}, "scopeSelector": {"matchExpressions": [scope]}}
    await api.post(f"{api.base}/resourcequotas", {"metadata": {"name": name}, "spec": spec})

    async def uses(count):
        await api.wait_for(
            f"{api.base}/resourcequotas/{name}", lambda tree: tree["status"].get("used") == {hard: str(count)}
        )

    await uses(0)
    return uses


async def test_pod_counts_against_a_quota_with_terminating_scope_once_it_gets_an_active_deadline(api, pod):
    wait_not_terminating, wait_terminating = [
        await scoped_quota(api, name.lower(), "pods", scopeName=name, operator="Exists")
        for name in ("NotTerminating", "Terminating")
    ]
    for name, code in (("a", 200), ("b", 403)):
        await wait_not_terminating(0)
        await api.post(f"{api.base}/pods", pod(name))
        await api.patch(f"{api.base}/pods/{name}", {"spec": {"activeDeadlineSeconds": 3600}}, code)
        await wait_terminating(1)


async def test_volume_attributes_class_in_use_counts_toward_scoped_quota_and_is_protected_from_deletion(
    api, unique
):
    gold = f"{unique}-gold"
    silver = f"{unique}-silver"
    uses = {
        name: await scoped_quota(
            api,
            name,
            "persistentvolumeclaims",
            scopeName="VolumeAttributesClass",
            operator="In",
            values=[name],
        )
        for name in (gold, silver)
    }
    classes = "/apis/storage.k8s.io/v1/volumeattributesclasses"
    claims = f"{api.base}/persistentvolumeclaims"
    await api.post(classes, {"metadata": {"name": gold}, "driverName": "a.io", "parameters": {"a": "b"}})
    both = {"accessModes": ["ReadWriteOnce"], "storageClassName": unique, "volumeAttributesClassName": gold}
    volume = {**both, "capacity": {"storage": "1Gi"}, "csi": {"driver": "a.io", "volumeHandle": "h"}}
    await api.post("/api/v1/persistentvolumes", {"metadata": {"name": unique}, "spec": volume})
    spec = {**both, "resources": {"requests": {"storage": "1Gi"}}}
    await api.post(claims, {"metadata": {"name": "a"}, "spec": spec})
    await api.wait_for(
        f"{claims}/a", lambda tree: tree["status"].get("currentVolumeAttributesClassName") == gold
    )
    await api.delete(f"{classes}/{gold}")
    for path in (f"/api/v1/persistentvolumes/{unique}", f"{claims}/a"):
        await api.patch(path, {"spec": {"volumeAttributesClassName": silver}})
    await uses[silver](1)
    await uses[gold](1)
    await api.post(claims, {"metadata": {"name": "b"}, "spec": spec}, 403)
    await api.get(f"{classes}/{gold}")
    await api.patch(f"{claims}/a/status", {"status": {"currentVolumeAttributesClassName": silver}})
    await uses[gold](0)
    await api.wait_until_deleted(f"{classes}/{gold}")
