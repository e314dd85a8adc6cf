"""Tests the decisions about LocalVolumes against a model of the nodes.

Each scenario runs twice. In the second run, the server restarts after every single write.
"""

import dataclasses
import random
from dataclasses import dataclass, field

import msgspec
import pytest
from msgspec.structs import replace

from edgekube.api.edge.local_volumes import (
    StandbyCopy,
    VolumeNodeStatus,
    VolumeRequest,
    VolumeUser,
)
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.types import core_v1, meta_v1, storage_v1
from edgekube.lib.clock import format_time
from edgekube.server.controllers.volumes.local_path_provisioner import new_volume
from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import new_local_volume
from edgekube.server.controllers.volumes.local_volumes.plan import (
    depends_on_time,
    plan,
    planned_status,
    sends_data_elsewhere,
)
from edgekube.server.controllers.volumes.local_volumes.state import (
    Plan,
    VolumeState,
    primary_name,
    standby_names,
)
from edgekube.server.hub.uplink.local_volume_reports import MAX_EPOCH
from tests.support.controllers import local_volumes as build
from tests.support.controllers.local_volumes import confirmed_at
from tests.support.controllers.placement import ALLOCATABLE, placement_of
from tests.support.tables import cases

START = 1_800_000_000


@dataclass
class Disk:
    """One node's data of one volume. None means that there is no such data."""

    data: str | None = None
    epoch: int = 0
    copy: str | None = None
    copy_epoch: int = 0
    handed_over: str | None = None
    demoted: str | None = None
    set_aside: list = field(default_factory=list)


class Cluster:
    """The nodes a, b and c, and a pod on a. Its volumes contain "copied", and then change to "latest"."""

    def __init__(self, *, restarts, copies=(2,), is_fenced=False, nodes=None):
        self.restarts = restarts
        self.times = {"now": START, "same_pods_seconds": 0, "lease_age_seconds": 0}
        self.nodes = {}
        self.volumes = {}
        self.persistent = {}
        self.classes = {}
        self.claims = {}
        self.disks = {}
        self.errors = {}
        self.events = []
        self.revision = 0
        self.is_stopping_slowly = False
        for name in "abc":
            self.set_node(name, **(nodes or {}).get(name, {}))
        self.pods = [pod("a", is_fenced=is_fenced)]
        for index, count in enumerate(copies):
            meta = meta_v1.ObjectMeta(name=f"data{index}", namespace="default", uid=str(index))
            claim = core_v1.PersistentVolumeClaim(metadata=meta, spec=core_v1.PersistentVolumeClaimSpec())
            self.claims[index] = claim
            self.classes[index] = storage_v1.StorageClass(
                metadata=meta, provisioner="edgekube.io/local-path", parameters={"copies": str(count)}
            )
            self.persistent[index] = new_volume(claim, self.classes[index], self.nodes["a"])
            self.create_volume(index)
        for content in ("copied", "latest"):
            self.settle()
            for index in self.volumes:
                self.disk("a", index).data = content

    def create_volume(self, index=0):
        self.revision += 1
        volume = new_local_volume(self.persistent[index], self.nodes)
        meta = replace(volume.metadata, resource_version=str(self.revision))
        self.volumes[index] = replace(volume, metadata=meta)

    def set_node(self, name, *, ready=True, taint="", cordoned=False, labels=(), path=""):
        condition = {"type": "Ready", "status": "True" if ready else "Unknown"}
        node = {
            "metadata": {
                "name": name,
                "labels": {"edgekube.io/fencing": "process", **dict(labels)},
                "annotations": {"edgekube.io/storage-path": path or f"/{name}"},
            },
            "spec": {
                "unschedulable": cordoned,
                "taints": [{"key": taint, "effect": "NoExecute"}] if taint else [],
            },
            "status": {
                "allocatable": ALLOCATABLE,
                "conditions": [condition | {"lastTransitionTime": format_time(self.times["now"])}],
            },
        }
        self.nodes[name] = msgspec.convert(node, core_v1.Node)

    def write_off(self, name, how="taint"):
        self.set_node(name, ready=False, taint=OUT_OF_SERVICE)
        if how == "removal":
            del self.nodes[name]

    def disk(self, node, index=0):
        return self.disks.setdefault((node, index), Disk())

    @property
    def spec(self):
        return self.volumes[0].spec

    @property
    def status(self):
        return self.volumes[0].status

    def roles(self, index=0):
        return {each.node: each.role for each in self.volumes[index].spec.placements}

    def served(self, index=0):
        """Return the node on which a new pod would run, and the data that it would find."""
        spec = self.persistent[index].spec
        (node,) = spec.node_affinity.required.node_selector_terms[0].match_expressions[0].values
        assert spec.local.path == f"/{node}/pvc-{index}_default_data{index}"
        assert self.roles(index)[node] == "Primary"
        assert not self.volumes[index].spec.handover
        return node, self.disk(node, index).data

    def request(self, action, *, until=lambda: False, **fields):
        request = VolumeRequest(id=f"request-{self.revision}", action=action, **fields)
        self.update(0, spec=replace(self.spec, request=request))
        self.settle(until)
        return self.status.result

    def delete(self, policy="Delete", phase="Released"):
        old = self.persistent[0]
        self.persistent[0] = core_v1.PersistentVolume(
            metadata=replace(old.metadata, deletion_timestamp=format_time(START)),
            spec=replace(old.spec, persistent_volume_reclaim_policy=policy),
            status=core_v1.PersistentVolumeStatus(phase=phase),
        )
        self.settle()

    def state(self, index=0):
        return VolumeState(
            volume=self.volumes[index],
            persistent=self.persistent.get(index),
            nodes=self.nodes,
            placement=placement_of(self.nodes.values()),
            storage_class=self.classes.get(index),
            claim=self.claims[index],
            copy_ages=confirmed_at(self.times["now"]),
            pods=self.pods,
            siblings=[each for other, each in self.volumes.items() if other != index],
            **self.times,
        )

    def update(self, index, **fields):
        old = self.volumes[index]
        if replace(old, **fields) == old:
            return False
        self.revision += 1
        meta = replace(old.metadata, resource_version=str(self.revision))
        self.volumes[index] = replace(old, metadata=meta, **fields)
        return True

    def _writes(self, index):
        state = self.state(index)
        planned = plan(state)
        if planned.persistent:
            self.persistent[index] = planned.persistent
            yield True
        if planned.evict:
            self.pods = [pod("") if each in planned.evict else each for each in self.pods]
            yield True
        yield self.update(index, status=planned_status(state, planned))
        self.events += [planned.event.message] if planned.event else []
        yield self.update(index, spec=planned.spec)

    def run_controller(self, index=0):
        writes = self._writes(index)
        return any(writes if self.restarts else list(writes))

    def settle(self, until=lambda: False, **times):
        self.times |= times
        for _ in range(100):
            changes = [self.run_controller(index) for index in reversed(self.volumes)]
            if until():
                return
            changes += [self.run_agent(node, index) for index in self.volumes for node in self.roles(index)]
            if not any(changes):
                return
        pytest.fail("the controller never stops writing")

    def report(self, node, index=0, **fields):
        volume = self.volumes[index]
        report = VolumeNodeStatus(**{"node": node, "epoch": volume.spec.epoch, **fields})
        reports = {each.node: each for each in (*volume.status.nodes, report)}
        return self.update(index, status=replace(volume.status, nodes=tuple(reports.values())))

    def _is_working(self, node):
        status = self.nodes[node].status if node in self.nodes else None
        return status and status.conditions[0].status == "True"

    def run_agent(self, node, index=0):
        role = self.roles(index).get(node)
        disk = self.disk(node, index)
        epoch = self.volumes[index].spec.epoch
        if not role or not self._is_working(node):
            return False
        if role == "Primary":
            handover = "" if self.is_stopping_slowly else self.volumes[index].spec.handover
            fields = self.run_primary(node, index)
            return self.report(node, index, handover=handover, has_copy=disk.copy is not None, **fields)
        if disk.data is not None and disk.epoch > epoch:
            return self.report(node, index, state="Ready", epoch=disk.epoch)
        if role == "Deleted":
            del self.disks[node, index]
            return self.report(node, index, state="Deleted")
        if disk.data is not None:
            if disk.data == disk.handed_over:
                disk.copy = disk.data
                disk.copy_epoch = disk.epoch
            else:
                disk.set_aside.append(disk.data)
            disk.demoted = disk.data
            disk.data = None
        state = "SetAside" if role == "Retired" else "Ready" if disk.copy_epoch == epoch else "Pending"
        paths = ("/aside",) if disk.set_aside else ()
        return self.report(node, index, state=state, set_aside_paths=paths, has_copy=disk.copy is not None)

    def run_primary(self, node, index):
        disk = self.disk(node, index)
        spec = self.volumes[index].spec
        if (source := spec.source) and disk.epoch < spec.epoch:
            existing = disk.demoted if disk.data is None else disk.data
            data = {"Empty": "", "Backup": "backup", "Standby": disk.copy, "Existing": existing}[source.type]
            if source.type == "Standby" and disk.data is not None and disk.epoch >= source.epoch > 0:
                data = disk.data
            if source.type != "Existing" and (data is None or source.type in self.errors):
                return {"message": self.errors.get(source.type, "there is no copy")}
            if data is not None and (source.type != "Existing" or disk.epoch >= source.epoch):
                disk.data = data
                disk.epoch = spec.epoch
                disk.copy = None if source.type == "Standby" else disk.copy
        if disk.data is None or disk.epoch < spec.epoch:
            return {"state": "Missing", "message": "the directory does not exist"}
        copies = tuple(self._copy(disk, each, index) for each in standby_names(self.volumes[index]))
        return {"state": "Ready", "epoch": disk.epoch, "standbys": copies}

    def _copy(self, disk, node, index):
        spec = self.volumes[index].spec
        # A former primary opens its port only after it has set its data aside.
        is_listening = self._is_working(node) and self.disk(node, index).data is None
        if error := self.errors.get((node, index), "" if is_listening else "no connection"):
            return StandbyCopy(node=node, error=error)
        self.disk(node, index).copy = disk.data
        self.disk(node, index).copy_epoch = spec.epoch
        disk.handed_over = disk.data if spec.handover else None
        return StandbyCopy(node=node, time=format_time(self.times["now"]), handover=spec.handover)


def pod(node, *, is_fenced=False, **spec):
    annotations = {"edgekube.io/when-offline": "stop"} if is_fenced else {}
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name="db", uid="uid", annotations=annotations),
        spec=core_v1.PodSpec(containers=(), node_name=node, **spec),
        status=core_v1.PodStatus(phase="Running" if node else "Pending"),
    )


@pytest.fixture(params=[False, True], ids=["steady", "restarting"])
def make(request):
    return lambda **options: Cluster(restarts=request.param, **options)


def test_only_a_new_volume_starts_empty(make):
    cluster = make(copies=[1])
    assert (cluster.roles(), cluster.spec.source) == ({"a": "Primary"}, None)
    assert not depends_on_time(cluster.state())
    assert new_local_volume(cluster.persistent[0], cluster.nodes).spec.source.type == "Existing"


@pytest.mark.parametrize(
    ("node", "reason"),
    [
        ({"ready": False}, "b is not Ready"),
        ({"cordoned": True}, "b is cordoned"),
        ({"taint": "camera"}, "untolerated taint {camera"),
        ({"path": "../etc"}, "b has an invalid storage directory"),
        ({"labels": {"topology.kubernetes.io/zone": "shop"}}, "label topology.kubernetes.io/zone"),
        ({"labels": {"kubernetes.io/arch": "arm"}}, "label kubernetes.io/arch"),
    ],
)
def test_unsuitable_node_is_no_standby(make, node, reason):
    cluster = make(copies=[3], nodes={"b": node})
    assert cluster.roles() == {"a": "Primary", "c": "Standby"}
    assert reason in cluster.status.message
    cluster.set_node("b")
    cluster.settle()
    assert (cluster.roles()["b"], cluster.status.message) == ("Standby", "")


def test_volumes_of_a_pod_share_a_standby_with_an_ssd_until_the_pod_cannot_run_there(make):
    nodes = {"b": {"labels": {"usb": "yes"}}, "c": {"labels": {"edgekube.io/storage": "ssd"}}}
    cluster = make(copies=[2, 2], nodes=nodes)
    assert cluster.roles(0) == cluster.roles(1) == {"a": "Primary", "c": "Standby"}
    cluster.pods = [pod("a", node_selector={"usb": "yes"})]
    cluster.settle()
    assert cluster.roles(0) == cluster.roles(1) == {"a": "Primary", "b": "Standby"}


def test_offline_standby_is_replaced_late_and_released_only_after_a_complete_new_copy(make):
    cluster = make()
    cluster.set_node("b", ready=False)
    cluster.settle(now=START + 500)
    assert "c" not in cluster.roles()
    assert depends_on_time(cluster.state())
    cluster.errors["c", 0] = "disk full"
    cluster.settle(now=START + 700)
    assert cluster.roles() == {"a": "Primary", "b": "Standby", "c": "Standby"}
    cluster.errors.clear()
    cluster.settle()
    assert cluster.roles()["b"] == "Retired"
    cluster.set_node("b")
    cluster.settle()
    assert (cluster.roles(), cluster.disk("b")) == ({"a": "Primary", "c": "Standby"}, Disk())


def test_removed_standby_is_replaced_at_once_also_without_the_storage_class(make):
    cluster = make()
    cluster.classes.clear()
    cluster.write_off("b", "removal")
    cluster.settle()
    assert cluster.disk("c").copy == "latest"


@pytest.mark.parametrize("copies", [[1], [2], [1, 2], [2, 1, 1]])
def test_move_takes_all_volumes_of_the_pod_with_their_last_writes(make, copies):
    cluster = make(copies=copies)
    cluster.request("Move", node="c", until=lambda: cluster.spec.handover)
    cluster.disk("a").data = "written at shutdown"
    cluster.settle()
    assert (cluster.status.result.state, cluster.spec.request) == ("Succeeded", None)
    assert cluster.served() == ("c", "written at shutdown")
    assert cluster.pods == [pod("")]
    for index, count in enumerate(copies):
        assert (cluster.served(index)[0], len(cluster.roles(index))) == ("c", count)


STEPS = {
    "copy": lambda cluster: cluster.spec.transition,
    "handover": lambda cluster: cluster.spec.handover,
    "promotion": lambda cluster: cluster.spec.source,
}


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("fault", ["offline", "removed", "error", "canceled"])
def test_failed_move_returns_to_the_old_data_and_keeps_the_pod(make, step, fault):
    cluster = make(copies=[1])
    cluster.request("Move", until=lambda: STEPS[step](cluster))
    if fault == "offline":
        cluster.set_node("b", ready=False)
    elif fault == "removed":
        cluster.write_off("b", "removal")
    elif fault == "canceled":
        cluster.update(0, spec=replace(cluster.spec, request=None))
    else:
        cluster.errors = {("b", 0): "disk full", "Standby": "disk full"}
        cluster.settle(error_seconds=59)
        assert cluster.status.result.state == "Running"
    cluster.settle(error_seconds=60)
    assert cluster.status.result.state == "Failed"
    assert {"error": "disk full", "canceled": "canceled"}.get(
        fault, "unavailable"
    ) in cluster.status.result.message
    assert (cluster.served(), cluster.pods) == (("a", "latest"), [pod("a")])


def test_no_volume_of_a_pod_moves_if_one_cannot_be_copied(make):
    cluster = make(copies=[1, 1])
    cluster.errors["b", 1] = "disk full"
    cluster.request("Move")
    assert not cluster.spec.handover
    cluster.settle(error_seconds=60)
    assert "data1 of the same pod" in cluster.status.result.message
    assert cluster.served(0) == cluster.served(1) == ("a", "latest")


@pytest.mark.parametrize("is_replaced", [False, True])
def test_drain_moves_the_volumes_only_after_the_eviction(make, is_replaced):
    cluster = make(copies=[2, 2])
    cluster.set_node("a", cordoned=True)
    cluster.settle()
    assert cluster.served()[0] == "a"
    terminating = replace(pod("a"), metadata=meta_v1.ObjectMeta(deletion_timestamp=format_time(START)))
    cluster.pods = [pod("") if is_replaced else terminating]
    cluster.settle()
    assert cluster.served(0) == cluster.served(1) == ("b", "latest")
    assert cluster.roles() == {"a": "Standby", "b": "Primary"}


@pytest.mark.parametrize(("copies", "errors"), [([1], {}), ([2, 1], {}), ([2], {"Standby": "I/O error"})])
def test_drain_leaves_a_volume_that_cannot_move(make, copies, errors):
    cluster = make(copies=copies)
    cluster.errors = errors
    cluster.set_node("a", cordoned=True)
    cluster.pods = [pod("")]
    cluster.settle(error_seconds=60)
    assert cluster.served() == ("a", "latest")


@pytest.mark.parametrize("proof", ["taint", "removal"])
def test_failover_needs_proof_and_the_old_data_is_kept(make, proof):
    cluster = make(copies=[2, 2])
    cluster.times["now"] += 150
    cluster.set_node("a", ready=False)
    cluster.pods = [pod("")]
    cluster.settle(now=START + 9999, lease_age_seconds=9999)
    assert cluster.served()[0] == "a"
    assert OUT_OF_SERVICE in cluster.status.message
    cluster.times["now"] = START + 150
    cluster.write_off("a", proof)
    cluster.settle()
    assert cluster.served(0) == cluster.served(1) == ("b", "copied")
    assert "Up to 3 minutes of data may be lost" in cluster.events[0]
    cluster.set_node("a")
    cluster.settle()
    assert cluster.roles() == {"a": "Retired", "b": "Primary", "c": "Standby"}
    assert cluster.disk("a").set_aside == ["latest"]


def test_owners_decision_for_one_volume_applies_to_the_others_of_its_pod(make):
    cluster = make(copies=[2, 2])
    cluster.times["now"] += 6000
    cluster.write_off("a")
    cluster.settle()
    assert cluster.served(0) == cluster.served(1) == ("a", "latest")
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served(0) == cluster.served(1) == ("b", "copied")


def test_taint_on_a_ready_node_is_no_proof(make):
    cluster = make()
    cluster.set_node("a", taint=OUT_OF_SERVICE)
    cluster.settle()
    assert cluster.served()[0] == "a"


def test_two_nodes_fail_over_back_and_forth(make):
    cluster = make(nodes={"c": {"ready": False}})
    for old, new in ("ab", "ba", "ab"):
        cluster.write_off(old)
        cluster.settle()
        cluster.set_node(old)
        cluster.settle()
        assert (cluster.served(), cluster.roles()[old]) == ((new, "copied"), "Standby")


@pytest.mark.parametrize(
    ("pods", "lease_age", "node"),
    [([pod("")], 300, "b"), ([pod("")], 299, "a"), ([pod("a", is_fenced=True)], 300, "a"), ([], 300, "a")],
)
def test_fencing_needs_an_expired_lease_that_cannot_be_renewed_and_a_waiting_pod(make, pods, lease_age, node):
    cluster = make(is_fenced=True)
    cluster.set_node("a", ready=False)
    cluster.pods = pods
    cluster.settle(lease_age_seconds=lease_age)
    assert cluster.served()[0] == node


@pytest.mark.parametrize(("lease_age", "node"), [(5, "b"), (20, "a")])
def test_deleted_unfenced_pod_prevents_a_failover_until_its_node_has_been_in_contact(make, lease_age, node):
    cluster = make()
    cluster.pods = [pod("a", is_fenced=True)]
    cluster.settle(same_pods_seconds=10, lease_age_seconds=lease_age)
    cluster.set_node("a", ready=False)
    cluster.pods = [pod("")]
    cluster.settle(lease_age_seconds=999)
    assert cluster.served()[0] == node


@pytest.mark.parametrize("has_started", [False, True])
def test_failover_waits_for_an_offline_standby(make, has_started):
    cluster = make()
    cluster.write_off("a")
    if has_started:
        cluster.settle(lambda: cluster.spec.transition)
    cluster.set_node("b", ready=False)
    cluster.settle(now=START + 9999, offline_seconds=9999)
    assert "Ready" in cluster.status.message
    cluster.set_node("b")
    cluster.settle()
    assert cluster.served() == ("b", "copied")


def test_restore_replaces_a_failover_whose_target_was_removed(make):
    cluster = make()
    cluster.write_off("a")
    cluster.settle(lambda: cluster.spec.transition)
    cluster.write_off("b", "removal")
    cluster.request("Restore")
    assert cluster.served() == ("c", "backup")


@pytest.mark.parametrize("proof", ["taint", "removal"])
@pytest.mark.parametrize(("action", "data"), [("Restore", "backup"), ("StartEmpty", "")])
def test_new_data_on_another_node_needs_proof(make, proof, action, data):
    cluster = make(copies=[1])
    assert "has not reported a loss" in cluster.request(action, node="b").message
    cluster.set_node("a", ready=False)
    assert "may still be running" in cluster.request(action).message
    cluster.write_off("a", proof)
    assert "A move requires" in cluster.request("Move").message
    assert "no standby" in cluster.request("UseStandby").message
    assert "x does not exist" in cluster.request(action, node="x").message
    assert cluster.request(action).state == "Succeeded"
    assert (cluster.served(), cluster.roles()["a"]) == (("b", data), "Retired")


@pytest.mark.parametrize("is_removed", [False, True])
def test_failed_restore_returns_to_the_old_data(make, is_removed):
    cluster = make(copies=[1])
    if is_removed:
        cluster.write_off("a", "removal")
    cluster.errors["Backup"] = "wrong key"
    for _ in range(2):
        assert "wrong key" in cluster.request("Restore").message
    cluster.set_node("a")
    cluster.settle()
    assert (cluster.served(), cluster.spec.source) == (("a", "latest"), None)


@pytest.mark.parametrize("leftover", [None, "a directory without identity"])
def test_replaced_board_waits_for_a_choice_and_a_failed_restore_keeps_the_copy(make, leftover):
    cluster = make()
    cluster.disks["a", 0] = Disk(data=leftover)
    cluster.settle()
    assert (cluster.served(), cluster.spec.source) == (("a", leftover), None)
    cluster.errors["Backup"] = "wrong key"
    assert "wrong key" in cluster.request("Restore", discard_standby=True).message
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served() == ("b", "copied")


@pytest.mark.parametrize("is_standby_online", [False, True])
@pytest.mark.parametrize(("action", "data"), [("Restore", "backup"), ("StartEmpty", "")])
def test_new_data_replaces_the_last_copy_only_if_the_request_says_so(make, is_standby_online, action, data):
    cluster = make()
    cluster.set_node("b", ready=is_standby_online)
    cluster.disks["a", 0] = Disk()
    cluster.settle()
    cluster.errors["Backup"] = "wrong key"
    for _ in range(2):
        assert "Node b has a standby copy" in cluster.request(action).message
        assert "wrong key" in cluster.request("Restore", discard_standby=True).message
    assert cluster.disk("b").copy == "copied"
    cluster.errors.clear()
    assert cluster.request(action, discard_standby=True).state == "Succeeded"
    assert cluster.served() == ("a", data)


def test_restore_of_a_healthy_volume_needs_no_permission_to_replace_the_copy(make):
    cluster = make()
    assert cluster.request("Restore").state == "Succeeded"
    assert (cluster.served(), cluster.disk("b").copy) == (("a", "backup"), "backup")
    assert cluster.spec.restored_at == format_time(START)


@pytest.mark.parametrize(("message", "state"), [("no disk is mounted", "Failed"), ("", "Running")])
def test_standby_that_cannot_read_its_disk_may_have_the_last_copy(make, message, state):
    cluster = make()
    cluster.report("a", state="Missing")
    cluster.report("b", message=message)
    request = VolumeRequest(id="r", action="StartEmpty")
    cluster.update(0, spec=replace(cluster.spec, request=request))
    for _ in range(2):
        cluster.run_controller()
    assert cluster.status.result.state == state


def test_former_primary_has_a_copy_if_the_target_of_a_move_dies_before_it_sends_one(make):
    cluster = make()
    cluster.errors["a", 0] = "no connection"
    cluster.request("Move")
    cluster.write_off("b")
    assert "Node a has a standby copy" in cluster.request("Restore").message
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served() == ("a", "latest")


@pytest.mark.parametrize("is_requested", [False, True])
def test_forged_report_of_a_retired_node_does_not_attract_the_volume(make, is_requested):
    cluster = make()
    cluster.set_node("b", ready=False)
    cluster.settle(now=START + 700)
    cluster.set_node("b")
    cluster.report("b", state="Ready", has_copy=True, epoch=cluster.spec.epoch + 1)
    cluster.write_off("a")
    request = VolumeRequest(id="r", action="UseStandby") if is_requested else None
    cluster.update(0, spec=replace(cluster.spec, request=request))
    assert plan(cluster.state()).spec.transition.to_node == "c"


def test_loss_is_not_limited_to_one_interval_after_the_primary_has_stopped_checking(make):
    cluster = make()
    cluster.report(
        "a", state="Missing", standbys=(StandbyCopy(node="b", time=format_time(START), is_current=True),)
    )
    cluster.times["now"] += 6000
    cluster.write_off("a")
    cluster.settle()
    assert cluster.status.needs_decision
    cluster.request("UseStandby")
    assert "Up to 100 minutes" in cluster.events[0]


def test_failover_whose_target_is_dead_names_the_command_that_uses_another_copy(make):
    cluster = make(copies=[3])
    cluster.write_off("a")
    cluster.settle(lambda: cluster.spec.transition)
    cluster.write_off("b")
    cluster.settle()
    assert "run `edgekube volume use-standby data0 -n default`" in cluster.status.message
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served() == ("c", "copied")


@pytest.mark.parametrize("action", ["UseStandby", "Restore", "StartEmpty"])
@pytest.mark.parametrize("ending", ["stopped", "written off", "offline", "canceled", "data returns"])
def test_volume_leaves_a_primary_with_missing_data_only_after_its_pods_have_stopped(make, action, ending):
    cluster = make()
    disk = cluster.disks.pop(("a", 0))
    cluster.is_stopping_slowly = True
    cluster.settle()
    assert cluster.request(action, node="b", discard_standby=True).message == "Stopping the pods on a."
    assert (cluster.roles()["a"], cluster.pods) == ("Primary", [pod("a")])
    match ending:
        case "stopped":
            cluster.is_stopping_slowly = False
        case "written off":
            cluster.write_off("a")
        case "offline":
            cluster.set_node("a", ready=False)
        case "canceled":
            cluster.update(0, spec=replace(cluster.spec, request=None))
        case "data returns":
            cluster.disks["a", 0] = disk
    cluster.settle()
    assert cluster.served()[0] == ("b" if ending in {"stopped", "written off"} else "a")


def test_copy_of_a_reverted_promotion_is_used_by_the_next_request(make):
    cluster = make()
    cluster.disks["a", 0] = Disk()
    cluster.settle()
    cluster.request("UseStandby", until=lambda: cluster.spec.transition)
    cluster.run_primary("b", 0)  # The node installs its copy, but its report is delayed.
    cluster.update(0, spec=replace(cluster.spec, request=None))
    cluster.settle()
    assert (cluster.served(), cluster.disk("b").copy) == (("a", None), None)
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served() == ("b", "copied")


def test_older_copy_of_a_retired_node_is_not_selected_while_the_standby_is_offline(make):
    cluster = make()
    cluster.set_node("b", ready=False)
    cluster.settle(now=START + 700)
    cluster.disks["a", 0] = Disk()
    cluster.settle()
    cluster.set_node("b")
    cluster.set_node("c", ready=False)
    assert "no standby node that is Ready" in cluster.request("UseStandby").message
    assert cluster.request("UseStandby", node="b").state == "Succeeded"
    assert cluster.served() == ("b", "copied")


@pytest.mark.parametrize(("age", "node"), [(61, ""), (55, ""), (45, "a")])
def test_pod_on_the_previous_primary_is_evicted_unless_it_was_created_much_later(make, age, node):
    cluster = make()
    cluster.request("Move")
    meta = meta_v1.ObjectMeta(name="late", creation_timestamp=format_time(START - age))
    cluster.pods = [replace(pod("a"), metadata=meta)]
    cluster.settle(same_primary_seconds=60)
    assert cluster.pods[0].spec.node_name == node


@pytest.mark.parametrize("has_old_data", [False, True])
def test_restored_server_offers_the_newer_data_of_a_former_standby(make, has_old_data):
    cluster = make()
    snapshot = (dict(cluster.volumes), dict(cluster.persistent))
    if has_old_data:
        cluster.write_off("a")
        cluster.settle()
        cluster.set_node("a")
    else:
        cluster.request("Move")
    cluster.disk("b").data = "after the snapshot"
    cluster.volumes, cluster.persistent = snapshot
    cluster.settle()
    assert "Node b reports newer data" in cluster.status.message
    cluster.request("UseStandby")
    assert cluster.served() == ("b", "after the snapshot")


@pytest.mark.parametrize(("action", "data"), [("Restore", "backup"), ("StartEmpty", "")])
def test_restored_server_controls_the_data_on_a_node_that_had_no_role_in_the_snapshot(make, action, data):
    cluster = make(copies=[1])
    snapshot = (dict(cluster.volumes), dict(cluster.persistent))
    cluster.request("Move", node="c")
    cluster.disk("c").data = "after the snapshot"
    cluster.volumes, cluster.persistent = snapshot
    cluster.settle()
    assert cluster.served() == ("a", None)
    assert "not a standby" in cluster.request("UseStandby", node="c").message
    assert cluster.request(action, node="c").state == "Succeeded"
    assert cluster.served() == ("c", data)


def test_restored_server_uses_the_copy_on_the_earlier_primary_if_the_later_one_is_dead(make):
    cluster = make()
    snapshot = (dict(cluster.volumes), dict(cluster.persistent))
    cluster.request("Move")
    cluster.disk("b").data = "after the snapshot"
    cluster.settle()
    cluster.volumes, cluster.persistent = snapshot
    cluster.write_off("b", "removal")
    cluster.settle()
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served() == ("a", "after the snapshot")


def test_lost_local_volume_catches_up_with_the_epoch_on_disk(make):
    cluster = make()
    cluster.request("Move")
    cluster.create_volume()
    cluster.settle()
    assert (cluster.served(), cluster.spec.epoch) == (("b", "latest"), cluster.disk("b").epoch)


def test_deletion_keeps_the_data_after_a_disabled_provisioner_has_removed_its_finalizer(make):
    cluster = make(copies=(1,))
    old = cluster.persistent[0]
    cluster.persistent[0] = replace(old, metadata=replace(old.metadata, finalizers=()))
    cluster.delete()
    assert (cluster.roles(), cluster.disk("a").data) == ({}, "latest")


@pytest.mark.parametrize(("kind", "expected"), [("Pod", True), ("StatefulSet", False)])
def test_volume_is_ephemeral_if_a_pod_controls_its_claim(make, kind, expected):
    owner = meta_v1.OwnerReference(api_version="v1", kind=kind, name="db", uid="uid", controller=True)
    meta = meta_v1.ObjectMeta(name="data0", owner_references=(owner,))
    claim = core_v1.PersistentVolumeClaim(metadata=meta, spec=core_v1.PersistentVolumeClaimSpec())
    assert plan(dataclasses.replace(make().state(), claim=claim)).spec.is_ephemeral == expected


def test_deletion_waits_for_the_claim_and_reaches_a_node_that_joins_again(make):
    cluster = make()
    cluster.delete(phase="Bound")
    assert cluster.served() == ("a", "latest")
    cluster.write_off("b", "removal")
    cluster.delete()
    cluster.persistent.clear()
    cluster.settle()
    assert cluster.roles() == {"b": "Deleted"}
    cluster.set_node("b")
    cluster.settle()
    assert (cluster.roles(), cluster.disk("a"), cluster.disk("b")) == ({}, Disk(), Disk())


@pytest.mark.parametrize("is_missing", [False, True])
@pytest.mark.parametrize(("is_online", "copy"), [(True, "latest"), (False, "copied")])
def test_retained_or_missing_persistent_volume_keeps_the_last_good_data(make, is_missing, is_online, copy):
    cluster = make()
    cluster.set_node("a", ready=is_online)
    if is_missing:
        cluster.persistent.clear()
        cluster.settle()
    else:
        cluster.delete("Retain")
    assert cluster.roles() == {"a": "Primary", "b": "Standby"}
    assert (cluster.disk("a").data, cluster.disk("b").copy) == ("latest", copy)


def test_persistent_volume_that_is_created_again_withdraws_the_deletion(make):
    cluster = make(copies=[1])
    original = cluster.persistent[0]
    cluster.set_node("a", ready=False)
    cluster.delete()
    cluster.persistent[0] = original
    cluster.set_node("a")
    cluster.settle()
    assert cluster.served() == ("a", "latest")


@pytest.mark.parametrize("node", ["b", "c"])
def test_forged_reports_of_other_nodes_do_not_complete_a_handover(make, node):
    cluster = make()
    cluster.request("Move", until=lambda: cluster.spec.handover)
    before = cluster.spec
    final = (StandbyCopy(node="b", time=format_time(START), handover=before.handover),)
    for state in ("Ready", "Missing", "SetAside", "Deleted"):
        for epoch in (1, 2, MAX_EPOCH):
            cluster.report(node, state=state, epoch=epoch, standbys=final)
            assert plan(cluster.state()).spec == before
    cluster.report("a", state="Ready", standbys=final)
    assert plan(cluster.state()).spec.epoch > before.epoch


@pytest.mark.parametrize("forged", [{"state": "Deleted"}, {"state": "Missing", "epoch": MAX_EPOCH}])
def test_forged_report_of_the_primary_does_not_affect_the_standby(make, forged):
    cluster = make()
    cluster.report("a", **forged)
    assert plan(cluster.state()).spec == cluster.spec
    cluster.write_off("a", "removal")
    cluster.settle()
    assert cluster.served() == ("b", "copied")


@pytest.mark.parametrize("runs", [2, pytest.param(50, marks=pytest.mark.extended)])
def test_moves_with_random_outages_and_delays_lose_no_write(make, runs):
    for seed in range(runs):
        rng = random.Random(seed)
        cluster = make(copies=[rng.randint(1, 3)])
        written = "latest"
        for step in range(200):
            node = rng.choice("abc")
            if rng.random() < 0.15:
                cluster.set_node(node, ready=rng.random() < 0.7)
            if not cluster.spec.request:
                cluster.request("Move", node=node, until=lambda: True)
            cluster.run_controller()
            cluster.run_agent(rng.choice("abc"))
            if not (cluster.spec.handover or cluster.spec.source):
                disk = cluster.disk(primary_name(cluster.volumes[0]))
                assert disk.data == written, seed
                disk.data = written = str(step)
        for node in "abc":
            cluster.set_node(node)
        cluster.settle()
        assert (cluster.served()[1], cluster.spec.request) == (written, None), seed


def lose_first_of_two_volumes(make):
    cluster = make(copies=[2, 2])
    cluster.disks["a", 0] = Disk()
    cluster.errors["b", 1] = "A node copies the volumes of a pod only together."
    cluster.settle()
    return cluster


def test_use_standby_also_takes_the_intact_volume_after_its_pods_have_stopped(make):
    cluster = lose_first_of_two_volumes(make)
    cluster.request("UseStandby", until=lambda: cluster.spec.transition)
    cluster.is_stopping_slowly = True
    cluster.settle(same_primary_seconds=600)
    assert (cluster.status.result.state, cluster.roles(1)["a"]) == ("Running", "Primary")
    cluster.is_stopping_slowly = False
    cluster.settle()
    assert cluster.served(0) == cluster.served(1) == ("b", "copied")
    assert cluster.disk("a", 1).set_aside == ["latest"]


@pytest.mark.parametrize("is_online", [True, False])
def test_promotion_is_reverted_for_all_volumes_and_one_request_repeats_it(make, is_online):
    cluster = lose_first_of_two_volumes(make)
    if is_online:
        cluster.request("UseStandby", until=lambda: cluster.spec.transition)
    else:
        cluster.errors.clear()
        cluster.report("a", 1, state="Ready")
        cluster.write_off("a", "removal")
        cluster.settle(lambda: cluster.spec.transition)
    cluster.run_primary("b", 0)
    cluster.errors["Standby"] = "I/O error"
    cluster.settle(error_seconds=60)
    assert cluster.served(0)[0] == cluster.served(1)[0] == "a"
    del cluster.errors["Standby"]
    assert cluster.request("UseStandby").state == "Succeeded"
    assert cluster.served(0) == cluster.served(1) == ("b", "copied")


def test_newer_data_on_a_removed_node_is_not_offered(make):
    cluster = make()
    snapshot = (dict(cluster.volumes), dict(cluster.persistent))
    cluster.request("Move")
    cluster.volumes, cluster.persistent = snapshot
    cluster.settle()
    del cluster.nodes["b"]
    cluster.settle()
    assert "use-data" not in cluster.status.message


MOVING = {"transition": {"action": "Move", "fromNode": "a", "toNode": "b"}}


@cases(
    "before, after, expected",
    {
        "no change": ({}, {}, False),
        "move to the standby begins": ({}, MOVING, True),
        "move continues": (MOVING, MOVING, False),
        "standby is retired": ({}, {"roles": {"b": "Retired"}}, False),
        "standby is replaced": ({}, {"roles": {"b": "Retired", "c": "Standby"}}, True),
    },
)
def test_admission_is_repeated_before_data_goes_to_another_node(before, after, expected):
    planned = Plan(spec=build.volume(**after).spec)
    assert sends_data_elsewhere(build.state(build.volume(**before)), planned) is expected


@cases(
    "spec, users, fields, expected",
    {
        "idle": ({}, (), {"siblings": [build.volume()]}, False),
        "review": ({"review": {}}, (), {}, True),
        "pod waits for a node": ({}, (), {"pods": [build.pod("")]}, True),
        "pod has just left": ({}, (VolumeUser(workload="Pod/old"),), {}, True),
        "move waits for another volume": (MOVING, (), {"siblings": [build.volume()]}, True),
    },
)
def test_waiting_volume_is_checked_again_without_an_event(spec, users, fields, expected):
    current = build.volume(**spec)
    current = replace(current, status=replace(current.status, users=users))
    assert depends_on_time(build.state(current, **fields)) is expected


def test_persistent_volume_follows_the_primary_also_without_a_claim_or_a_transition():
    persistent = build.persistent_volume()
    unbound = replace(persistent, spec=replace(persistent.spec, claim_ref=None))
    planned = plan(build.state(build.volume(roles={"a": "Standby", "b": "Primary"}), persistent=unbound))
    (term,) = planned.persistent.spec.node_affinity.required.node_selector_terms
    assert (term.match_expressions[0].values, planned.spec.claim_name) == (("b",), "db")


def test_deletion_continues_if_an_unrelated_persistent_volume_takes_the_name():
    current = build.volume(roles={"a": "Deleted", "b": "Deleted"}, reports={"b": {"state": "Deleted"}})
    unrelated = replace(build.persistent_volume(), metadata=meta_v1.ObjectMeta(name="pvc-1"))
    assert build.roles_in(plan(build.state(current, persistent=unrelated)).spec) == {"a": "Deleted"}


@pytest.mark.parametrize(
    ("copies", "primary", "role"), [(2, build.WRITTEN_OFF, "Primary"), (1, build.OFFLINE, "Standby")]
)
def test_leftover_standby_of_a_volume_without_copies_is_not_promoted(copies, primary, role):
    found = build.state(
        build.volume(copies=copies), a=primary, pods=[build.pod("")], persistent=build.persistent_volume()
    )
    for _ in range(3):
        planned = plan(found)
        found = dataclasses.replace(
            found,
            volume=replace(found.volume, spec=planned.spec),
            persistent=planned.persistent or found.persistent,
        )
    assert build.roles_in(found.spec)["b"] == role
