"""Tests all controllers and the scheduler together against the real API server, with simulated nodes."""

import asyncio

import pytest

from edgekube.api.errors import Forbidden, NotFound
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, core_v1, meta_v1
from edgekube.apiserver.server import ApiServerConfig
from edgekube.client.control.writer import ObjectWriter

WEB = Key("default", "web")


async def test_deployment_becomes_available_and_a_resync_causes_no_writes(control_plane):
    await control_plane.node("n1")
    await control_plane.node("n2")
    await control_plane.deploy(replicas=4)
    deployment = await control_plane.rolled_out()
    pods = await control_plane.list(core.PODS, namespace="default")
    assert sorted(pod.spec.node_name for pod in pods) == ["n1", "n1", "n2", "n2"]
    assert deployment.metadata.annotations["deployment.kubernetes.io/revision"] == "1"
    reasons = {condition.type: condition.reason for condition in deployment.status.conditions}
    assert reasons == {"Available": "MinimumReplicasAvailable", "Progressing": "NewReplicaSetAvailable"}
    before = len(await control_plane.quiet())
    for reader in control_plane.informers:
        for obj in reader:
            reader._notify(obj, obj)
    await asyncio.sleep(0.3)
    assert control_plane.transport.writes[before:] == []


async def test_deployment_rollout_and_rollback_reuse_the_original_replica_set(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=3)
    await control_plane.rolled_out()
    for image, revision in (("web:2", "2"), ("web:1", "3")):
        patch = {"spec": {"template": {"spec": {"containers": [{"name": "web", "image": image}]}}}}
        await control_plane.client.patch(apps.DEPLOYMENTS, WEB, patch)
        deployment = await control_plane.rolled_out()
        assert deployment.metadata.annotations["deployment.kubernetes.io/revision"] == revision
        pods = [
            p
            for p in await control_plane.list(core.PODS, namespace="default")
            if not p.metadata.deletion_timestamp
        ]
        assert {pod.spec.containers[0].image for pod in pods} == {image}
    assert len(await control_plane.list(apps.REPLICA_SETS, namespace="default")) == 2


async def test_rollout_to_a_broken_image_keeps_most_old_pods_running(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=4)
    await control_plane.rolled_out()
    control_plane.broken_images.add("web:bad")
    patch = {"spec": {"template": {"spec": {"containers": [{"name": "web", "image": "web:bad"}]}}}}
    await control_plane.client.patch(apps.DEPLOYMENTS, WEB, patch)
    await control_plane.quiet()
    pods = await control_plane.list(core.PODS, namespace="default")
    running = [pod for pod in pods if pod.status.phase == "Running"]
    assert len(running) == 3
    assert len(pods) == 5


async def test_deleted_pod_of_a_deployment_is_replaced(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=1)
    await control_plane.rolled_out()
    (pod,) = await control_plane.list(core.PODS, namespace="default")
    await control_plane.client.delete(core.PODS, Key("default", pod.metadata.name))

    async def replaced():
        pods = await control_plane.list(core.PODS, namespace="default")
        return len(pods) == 1 and pods[0].metadata.uid != pod.metadata.uid

    await control_plane.eventually(replaced)


async def test_large_deployment_creates_exactly_the_desired_number_of_pods(control_plane):
    await control_plane.node("n1", cpu="64", pods="500")
    await control_plane.deploy(replicas=60)
    await control_plane.rolled_out()
    created = [
        write for write in control_plane.transport.writes if write[:2] == ("create", "pods") and not write[3]
    ]
    assert len(created) == 60


async def test_deleting_a_deployment_garbage_collects_its_replica_sets_and_pods(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=2)
    await control_plane.rolled_out()
    await control_plane.client.delete(apps.DEPLOYMENTS, WEB, propagation="Background")

    async def empty():
        sets = await control_plane.list(apps.REPLICA_SETS)
        pods = await control_plane.list(core.PODS)
        return not sets and not pods

    await control_plane.eventually(empty)


async def test_foreground_deletion_waits_for_the_dependents(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=2)
    await control_plane.rolled_out()
    await control_plane.client.delete(apps.DEPLOYMENTS, WEB, propagation="Foreground")

    async def gone():
        try:
            await control_plane.client.get(apps.DEPLOYMENTS, WEB)
        except NotFound:
            return True
        return False

    await control_plane.eventually(gone)
    assert not await control_plane.list(core.PODS)
    assert not await control_plane.list(apps.REPLICA_SETS)


async def test_orphaned_replica_set_is_kept_and_adopted_by_a_recreated_deployment(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=2)
    await control_plane.rolled_out()
    (before,) = await control_plane.list(apps.REPLICA_SETS)
    await control_plane.client.delete(apps.DEPLOYMENTS, WEB, propagation="Orphan")

    async def free():
        (rs,) = await control_plane.list(apps.REPLICA_SETS)
        return not rs.metadata.owner_references and not await control_plane.list(apps.DEPLOYMENTS)

    await control_plane.eventually(free)
    await control_plane.deploy(replicas=2)
    deployment = await control_plane.rolled_out()
    (after,) = await control_plane.list(apps.REPLICA_SETS)
    assert after.metadata.uid == before.metadata.uid
    assert after.metadata.owner_references[0].uid == deployment.metadata.uid


async def test_object_with_a_nonexistent_owner_is_garbage_collected(control_plane):
    owner = meta_v1.OwnerReference(api_version="v1", kind="ConfigMap", name="none", uid="missing")
    meta = meta_v1.ObjectMeta(name="lost", namespace="default", owner_references=(owner,))
    await control_plane.client.create(core.CONFIG_MAPS, core_v1.ConfigMap(metadata=meta))

    async def gone():
        try:
            await control_plane.client.get(core.CONFIG_MAPS, Key("default", "lost"))
        except NotFound:
            return True
        return False

    await control_plane.eventually(gone)


async def test_namespace_gets_default_objects_on_creation_and_is_emptied_on_deletion(control_plane):
    await control_plane.node("n1")
    name = "team"
    await control_plane.client.create(
        core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name=name))
    )

    async def has_default_objects():
        try:
            await control_plane.client.get(core.SERVICE_ACCOUNTS, Key(name, "default"))
            found = await control_plane.client.get(core.CONFIG_MAPS, Key(name, "kube-root-ca.crt"))
        except NotFound:
            return False
        return found.data["ca.crt"].startswith("-----BEGIN")

    await control_plane.eventually(has_default_objects)
    meta = meta_v1.ObjectMeta(name="held", namespace=name, finalizers=("example.com/hold",))
    await control_plane.client.create(core.CONFIG_MAPS, core_v1.ConfigMap(metadata=meta))
    await control_plane.client.delete(core.NAMESPACES, Key("", name))

    async def remaining_finalizers():
        found = await control_plane.client.get(core.NAMESPACES, Key("", name))
        return {c.type: c.message for c in found.status.conditions}.get("NamespaceFinalizersRemaining")

    assert "example.com/hold in 1 resource instances" in await control_plane.eventually(remaining_finalizers)
    await control_plane.client.patch(core.CONFIG_MAPS, Key(name, "held"), {"metadata": {"finalizers": None}})

    async def gone():
        return name not in {ns.metadata.name for ns in await control_plane.list(core.NAMESPACES)}

    await control_plane.eventually(gone)
    assert not await control_plane.list(core.CONFIG_MAPS, namespace=name)


async def test_endpoint_slices_and_endpoints_track_the_pods_of_a_service(control_plane):
    await control_plane.node("n1", labels={"topology.kubernetes.io/zone": "shed"})
    port = core_v1.ServicePort(port=80, target_port=8080)
    service = core_v1.Service(
        metadata=meta_v1.ObjectMeta(name="web", namespace="default"),
        spec=core_v1.ServiceSpec(selector={"app": "web"}, ports=(port,)),
    )
    await control_plane.client.create(core.SERVICES, service)

    async def slices(count):
        found = await control_plane.list(discovery.ENDPOINT_SLICES, labels="kubernetes.io/service-name=web")
        return (
            found
            if sum(len(endpoint_slice.endpoints) for endpoint_slice in found) == count and found
            else None
        )

    (empty,) = await control_plane.eventually(lambda: slices(0))
    await control_plane.deploy(replicas=2)
    await control_plane.rolled_out()
    (endpoint_slice,) = await control_plane.eventually(lambda: slices(2))
    assert endpoint_slice.metadata.name == empty.metadata.name or endpoint_slice.metadata.name.startswith(
        "web-"
    )
    assert [port.port for port in endpoint_slice.ports] == [8080]
    assert {e.zone for e in endpoint_slice.endpoints} == {"shed"}
    assert all(e.conditions.ready and e.node_name == "n1" for e in endpoint_slice.endpoints)

    async def mirrored():
        endpoints = await control_plane.client.get(core.ENDPOINTS, WEB)
        return endpoints.subsets and len(endpoints.subsets[0].addresses) == 2

    await control_plane.eventually(mirrored)
    await control_plane.client.delete(core.SERVICES, WEB)

    async def gone():
        left = await control_plane.list(core.ENDPOINTS, fields="metadata.name=web")
        return not left and await slices(0) is None

    await control_plane.eventually(gone)


@pytest.mark.parametrize(
    "api_config", [ApiServerConfig(service_cidr="10.43.0.0/16,fd00:43::/112")], ids=["dual-stack"]
)
async def test_dual_stack_service_gets_endpoint_slices_for_each_ip_family(control_plane):
    control_plane.dual_stack = True
    await control_plane.node("n1")
    port = core_v1.ServicePort(port=80, target_port=8080)
    spec = core_v1.ServiceSpec(
        selector={"app": "web"}, ports=(port,), ip_family_policy="RequireDualStack", ip_families=("IPv6",)
    )
    meta = meta_v1.ObjectMeta(name="web", namespace="default")
    await control_plane.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=spec))
    await control_plane.deploy(replicas=3)
    await control_plane.rolled_out()

    async def slices(**counts):
        endpoint_slices = await control_plane.list(
            discovery.ENDPOINT_SLICES, labels="kubernetes.io/service-name=web"
        )
        found = {
            endpoint_slice.address_type: [e.addresses[0] for e in endpoint_slice.endpoints]
            for endpoint_slice in endpoint_slices
        }
        return found if {family: len(addresses) for family, addresses in found.items()} == counts else None

    found = await control_plane.eventually(lambda: slices(IPv4=3, IPv6=3))
    assert all(address.startswith("fd00:42::") for address in found["IPv6"])
    assert all(address.startswith("10.42.0.") for address in found["IPv4"])

    async def mirrored(prefix):
        subsets = (await control_plane.client.get(core.ENDPOINTS, WEB)).subsets
        addresses = [address.ip for subset in subsets for address in subset.addresses]
        return len(addresses) == 3 and all(address.startswith(prefix) for address in addresses)

    # The legacy Endpoints object lists only the primary IP family.
    await control_plane.eventually(lambda: mirrored("fd00:42::"))
    single = {"spec": {"ipFamilyPolicy": "SingleStack"}}
    await control_plane.client.patch(core.SERVICES, WEB, single)
    await control_plane.eventually(lambda: slices(IPv6=3))
    await control_plane.client.patch(core.SERVICES, WEB, {"spec": {"ipFamilyPolicy": "PreferDualStack"}})
    await control_plane.eventually(lambda: slices(IPv4=3, IPv6=3))


async def test_topology_hints_are_removed_when_the_only_node_of_a_zone_becomes_control_plane(control_plane):
    for number in (1, 2):
        await control_plane.node(f"n{number}", labels={"topology.kubernetes.io/zone": f"z{number}"})
    service = core_v1.Service(
        metadata=meta_v1.ObjectMeta(
            name="web", namespace="default", annotations={"service.kubernetes.io/topology-mode": "Auto"}
        ),
        spec=core_v1.ServiceSpec(
            selector={"app": "web"}, ports=(core_v1.ServicePort(port=80, target_port=8080),)
        ),
    )
    await control_plane.client.create(core.SERVICES, service)
    await control_plane.deploy(replicas=6)
    await control_plane.rolled_out()

    async def hinted(expected):
        endpoint_slices = await control_plane.list(
            discovery.ENDPOINT_SLICES, labels="kubernetes.io/service-name=web"
        )
        found = [
            endpoint.hints is not None
            for endpoint_slice in endpoint_slices
            for endpoint in endpoint_slice.endpoints
        ]
        return found == [expected] * 6

    await control_plane.eventually(lambda: hinted(True))
    # Zone z2 now has no CPUs for pods, so endpoints cannot be distributed in proportion.
    label = {"node-role.kubernetes.io/control-plane": ""}
    await control_plane.client.patch(core.NODES, Key("", "n2"), {"metadata": {"labels": label}})
    await control_plane.eventually(lambda: hinted(False))


async def test_every_node_gets_a_distinct_pod_cidr(control_plane):
    names = [f"n{number}" for number in range(12)]
    await asyncio.gather(*(control_plane.node(name) for name in names))

    async def assigned():
        found = [node.spec.pod_cidr for node in await control_plane.list(core.NODES)]
        return found if all(found) else None

    found = await control_plane.eventually(assigned)
    assert len(set(found)) == 12
    await control_plane.client.delete(core.NODES, Key("", "n3"))
    await control_plane.node("late")
    again = await control_plane.eventually(assigned)
    assert len(set(again)) == 12


async def test_deployment_rollout_records_scaling_creation_and_scheduling_events(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=1)
    await control_plane.rolled_out()

    async def reasons():
        found = {event.reason for event in await control_plane.list(core.EVENTS, namespace="default")}
        return {"ScalingReplicaSet", "SuccessfulCreate", "Scheduled"} <= found

    await control_plane.eventually(reasons)


async def test_unschedulable_pod_reports_the_reason_and_is_scheduled_when_a_node_is_added(control_plane):
    await control_plane.node("small", cpu="100m")
    await control_plane.node("kept", taints=(core_v1.Taint(key="for", value="db", effect="NoSchedule"),))
    spec = core_v1.PodSpec(
        containers=(
            core_v1.Container(
                name="web", image="web:1", resources=core_v1.ResourceRequirements(requests={"cpu": "2"})
            ),
        )
    )
    pod = core_v1.Pod(metadata=meta_v1.ObjectMeta(name="big", namespace="default"), spec=spec)

    async def account():
        return await control_plane.list(core.SERVICE_ACCOUNTS, namespace="default")

    await control_plane.eventually(account)
    await control_plane.client.create(core.PODS, pod)

    async def refused():
        found = await control_plane.client.get(core.PODS, Key("default", "big"))
        return next((c for c in found.status.conditions if c.type == "PodScheduled"), None)

    condition = await control_plane.eventually(refused)
    assert (condition.status, condition.reason) == ("False", "Unschedulable")
    assert condition.message == (
        "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint {for: db}. "
        "preemption: 0/2 nodes are available: 2 Preemption is not helpful for scheduling."
    )
    await control_plane.node("large")

    async def bound():
        return (await control_plane.client.get(core.PODS, Key("default", "big"))).spec.node_name == "large"

    await control_plane.eventually(bound)


async def test_rolling_update_respects_max_surge_and_max_unavailable(control_plane):
    await control_plane.node("n1", pods="500", cpu="64")
    rolling = apps_v1.RollingUpdateDeployment(max_surge=1, max_unavailable=0)
    strategy = apps_v1.DeploymentStrategy(type="RollingUpdate", rolling_update=rolling)
    await control_plane.deploy(replicas=6, strategy=strategy)
    await control_plane.rolled_out()
    max_pods = 0
    min_ready = 99

    def seen(_old, _new):
        nonlocal max_pods, min_ready
        pods = [p for p in control_plane.informers.of(core.PODS) if not p.metadata.deletion_timestamp]
        ready = [
            p for p in pods if any(c.type == "Ready" and c.status == "True" for c in p.status.conditions)
        ]
        max_pods = max(max_pods, len(pods))
        min_ready = min(min_ready, len(ready))

    control_plane.informers.of(core.PODS).subscribe(seen)
    patch = {"spec": {"template": {"spec": {"containers": [{"name": "web", "image": "web:2"}]}}}}
    await control_plane.client.patch(apps.DEPLOYMENTS, WEB, patch)
    await control_plane.rolled_out()
    assert (max_pods, min_ready) == (7, 6)


async def test_deployment_becomes_available_even_if_it_is_created_right_after_its_namespace(control_plane):
    await control_plane.node("n1")
    await control_plane.client.create(
        core.NAMESPACES, core_v1.Namespace(metadata=meta_v1.ObjectMeta(name="fresh"))
    )
    labels = {"app": "web"}
    template = core_v1.PodTemplateSpec(
        metadata=meta_v1.ObjectMeta(labels=labels),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="web", image="web:1"),)),
    )
    spec = apps_v1.DeploymentSpec(selector=meta_v1.LabelSelector(match_labels=labels), template=template)
    meta = meta_v1.ObjectMeta(name="web", namespace="fresh")
    await control_plane.client.create(apps.DEPLOYMENTS, apps_v1.Deployment(metadata=meta, spec=spec))

    async def up():
        return (
            await control_plane.client.get(apps.DEPLOYMENTS, Key("fresh", "web"))
        ).status.available_replicas == 1

    await control_plane.eventually(up)


async def test_deployment_reports_replica_failure_until_its_service_account_exists(control_plane):
    await control_plane.node("n1")
    created = await control_plane.deploy(replicas=1)
    await control_plane.rolled_out()
    patch = {"spec": {"template": {"spec": {"serviceAccountName": "robot"}}}}
    await control_plane.client.patch(apps.DEPLOYMENTS, WEB, patch)

    async def failure():
        deployment = await control_plane.client.get(apps.DEPLOYMENTS, WEB)
        return next((c for c in deployment.status.conditions if c.type == "ReplicaFailure"), None)

    condition = await control_plane.eventually(failure)
    assert condition.reason == "FailedCreate"
    assert "robot" in condition.message
    meta = meta_v1.ObjectMeta(name="robot", namespace="default")
    await control_plane.client.create(core.SERVICE_ACCOUNTS, core_v1.ServiceAccount(metadata=meta))
    deployment = await control_plane.rolled_out()
    assert deployment.metadata.uid == created.metadata.uid

    async def failure_cleared():
        return await failure() is None

    await control_plane.eventually(failure_cleared)


async def test_exhausted_quota_does_not_cause_a_flood_of_api_writes(control_plane):
    await control_plane.node("n1")
    spec = core_v1.ResourceQuotaSpec(hard={"pods": "1"})
    meta = meta_v1.ObjectMeta(name="few", namespace="default")
    await control_plane.client.create(core.RESOURCE_QUOTAS, core_v1.ResourceQuota(metadata=meta, spec=spec))
    await control_plane.deploy(replicas=2)

    async def exceeded():
        owners = await control_plane.list(apps.REPLICA_SETS, namespace="default")
        conditions = [condition for owner in owners for condition in owner.status.conditions]
        return any(c.reason == "FailedCreate" and "exceeded quota" in c.message for c in conditions)

    await control_plane.eventually(exceeded)
    before = len(control_plane.transport.writes)
    # Retries continue with backoff. Only the retries and their events are written.
    await asyncio.sleep(2)
    writes = control_plane.transport.writes[before:]
    assert any(verb == "create" and plural == "pods" for verb, plural, *_ in writes)
    assert len([write for write in writes if write[1] == "pods"]) < 30
    assert len([write for write in writes if write[1] == "replicasets"]) <= 2
    hard = {"spec": {"hard": {"pods": "5"}}}
    await control_plane.client.patch(core.RESOURCE_QUOTAS, Key("default", "few"), hard)
    deployment = await control_plane.rolled_out()
    assert deployment.status.available_replicas == 2


async def test_replica_set_releases_and_adopts_a_pod_when_its_labels_change(control_plane):
    await control_plane.node("n1")
    await control_plane.deploy(replicas=1)
    await control_plane.rolled_out()
    (pod,) = await control_plane.list(core.PODS, namespace="default")
    key = Key("default", pod.metadata.name)
    await control_plane.client.patch(core.PODS, key, {"metadata": {"labels": {"app": "debug"}}})

    async def alone():
        found = await control_plane.client.get(core.PODS, key)
        return (
            not found.metadata.owner_references
            and len(await control_plane.list(core.PODS, namespace="default")) == 2
        )

    await control_plane.eventually(alone)
    await control_plane.client.patch(core.PODS, key, {"metadata": {"labels": {"app": "web"}}})

    async def one():
        pods = [
            p
            for p in await control_plane.list(core.PODS, namespace="default")
            if not p.metadata.deletion_timestamp
        ]
        return len(pods) == 1 and pods[0].metadata.owner_references

    await control_plane.eventually(one)


async def test_replication_controller_maintains_the_desired_number_of_pods(control_plane):
    await control_plane.node("n1")
    labels = {"app": "old"}
    template = core_v1.PodTemplateSpec(
        metadata=meta_v1.ObjectMeta(labels=labels),
        spec=core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),)),
    )
    spec = core_v1.ReplicationControllerSpec(replicas=2, selector=labels, template=template)
    meta = meta_v1.ObjectMeta(name="old", namespace="default")
    await control_plane.client.create(
        core.REPLICATION_CONTROLLERS, core_v1.ReplicationController(metadata=meta, spec=spec)
    )

    async def ready(count):
        found = await control_plane.client.get(core.REPLICATION_CONTROLLERS, Key("default", "old"))
        return found.status and (found.status.ready_replicas or 0) == count

    await control_plane.eventually(lambda: ready(2))
    pods = await control_plane.list(core.PODS, namespace="default")
    assert {pod.metadata.owner_references[0].kind for pod in pods} == {"ReplicationController"}
    await control_plane.client.patch(
        core.REPLICATION_CONTROLLERS, Key("default", "old"), {"spec": {"replicas": 1}}
    )
    await control_plane.eventually(lambda: ready(1))


@pytest.mark.parametrize("state", ["without selector", "held by a finalizer", "full namespace"])
async def test_service_does_not_keep_the_addresses_of_former_pods(control_plane, monkeypatch, state):
    await control_plane.node("n1")
    meta = meta_v1.ObjectMeta(name="web", namespace="default", finalizers=("example.com/hold",))
    spec = core_v1.ServiceSpec(selector={"app": "web"}, ports=(core_v1.ServicePort(port=80),))
    await control_plane.client.create(core.SERVICES, core_v1.Service(metadata=meta, spec=spec))
    await control_plane.deploy(replicas=1)

    async def has_endpoints(count):
        found = await control_plane.list(discovery.ENDPOINT_SLICES, labels="kubernetes.io/service-name=web")
        return sum(len(each.endpoints) for each in found) == count

    await control_plane.eventually(lambda: has_endpoints(1))
    client = control_plane.client
    if state == "held by a finalizer":
        await client.delete(core.SERVICES, WEB)
    elif state == "without selector":
        await client.patch(core.SERVICES, WEB, {"spec": {"selector": None}})
    else:
        # The slice inherits the labels, so each of its regular updates enlarges it and is refused.
        update = ObjectWriter.update

        async def refuse_growth(writer, obj, **options):
            if "large" in obj.metadata.labels:
                raise Forbidden("the namespace is full")
            return await update(writer, obj, **options)

        monkeypatch.setattr(ObjectWriter, "update", refuse_growth)
        await client.patch(core.SERVICES, WEB, {"metadata": {"labels": {"large": "x"}}})
    await client.patch(apps.DEPLOYMENTS, WEB, {"spec": {"replicas": 0}})
    await control_plane.eventually(lambda: has_endpoints(0))
