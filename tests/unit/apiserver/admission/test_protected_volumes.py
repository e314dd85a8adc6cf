"""Tests the warning about deleted files for each way in which a manifest can protect a volume."""

from edgekube.api.helpers.pod_references import BACKUP_SECRET

CORE = "/api/v1/namespaces/default"
CLAIMS = f"{CORE}/persistentvolumeclaims"
CLASSES = "/apis/storage.k8s.io/v1/storageclasses"
SETS = "/apis/apps/v1/namespaces/default/statefulsets"


def claim(name, copies="", **spec):
    return {
        "metadata": {"name": name, "annotations": {"edgekube.io/copies": copies} if copies else {}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, **spec},
    }


def storage_class(name, copies, provisioner="edgekube.io/local-path"):
    annotations = {"storageclass.kubernetes.io/is-default-class": str(name == "default").lower()}
    return {
        "metadata": {"name": name, "annotations": annotations},
        "provisioner": provisioner,
        "parameters": {"copies": copies},
    }


def stateful_set(name, *templates, volumes=()):
    spec = {"containers": [{"name": "app", "image": "app"}], "volumes": list(volumes)}
    template = {"metadata": {"labels": {"a": "b"}}, "spec": spec}
    return {
        "metadata": {"name": name},
        "spec": {
            "selector": {"matchLabels": {"a": "b"}},
            "template": template,
            "volumeClaimTemplates": templates,
        },
    }


def mounts(*names):
    return [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in names]


def ephemeral(**spec):
    return [{"name": "cache", "ephemeral": {"volumeClaimTemplate": {"spec": claim("", **spec)["spec"]}}}]


async def warns(api, path, body, method="POST"):
    response = await api.send(method, path, body)
    assert response.code in {200, 201}, response
    return any(
        "deletes all of them" in value for name, value in response.headers if name.lower() == "warning"
    )


async def test_annotation_warns_once(api):
    assert await warns(api, CLAIMS, claim("a", "2"))
    assert not await warns(api, CLAIMS, claim("b"))
    assert not await warns(api, SETS, stateful_set("alone", volumes=mounts("a")))
    assert await warns(api, SETS, stateful_set("siblings", volumes=mounts("a", "b")))
    for copies, expected in (("two", False), ("2", True), ("3", False), ("1", False)):
        assert (
            await warns(api, f"{CLAIMS}/b", claim("b", copies, storageClassName="local-path"), "PUT")
            == expected
        )
    assert await warns(api, SETS, stateful_set("db", claim("data", "2")))
    assert not await warns(api, f"{SETS}/db", stateful_set("db", claim("data", "2")), "PUT")


async def test_class_with_copies_warns_its_author_and_its_users(api):
    assert not await warns(api, CLASSES, storage_class("plain", "1"))
    assert not await warns(api, CLASSES, storage_class("other", "2", "example.com/nfs"))
    assert await warns(api, CLASSES, storage_class("default", "2"))
    assert await warns(api, CLAIMS, claim("a"))
    assert not await warns(api, CLAIMS, claim("b", "1"))
    assert not await warns(api, CLAIMS, claim("c", "2", storageClassName="other"))
    assert await warns(api, SETS, stateful_set("db", claim("data")))
    assert await warns(api, SETS, stateful_set("cache", volumes=ephemeral()))


async def test_backups_warn_for_each_new_local_claim_that_is_not_ephemeral(api):
    secret = {
        "metadata": {"name": BACKUP_SECRET.name},
        "stringData": {"configuration": '{"destination": {"url": "/mnt"}}'},
    }
    assert not await warns(api, f"{CORE}/secrets", secret)
    assert await warns(api, f"/api/v1/namespaces/{BACKUP_SECRET.namespace}/secrets", secret)
    assert await warns(api, CLAIMS, claim("a"))
    assert not await warns(api, f"{CLAIMS}/a", claim("a", "2", storageClassName="local-path"), "PUT")
    assert not await warns(api, CLAIMS, claim("b", storageClassName=""))
    assert not await warns(api, SETS, stateful_set("cache", volumes=ephemeral()))
