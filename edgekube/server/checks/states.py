"""Checks the kinds whose status shows that they are stuck. The functions in this module do no I/O."""

from collections.abc import Iterator

from edgekube.api.edge import volume_settings
from edgekube.api.edge.backups import UNFINISHED_RESTORE
from edgekube.api.edge.board_annotations import JOIN_USER, NAME_ANNOTATION
from edgekube.api.edge.problems import CLUSTER
from edgekube.api.edge.staged_rollouts import AWAITS_REPAIR, POLICY_ANNOTATION, UNSCHEDULABLE
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.external_cloud import PROVIDED_IP_ANNOTATION, is_instance, is_uninitialized
from edgekube.api.helpers.persistent_volumes import storage_class_name, waits_for_first_consumer
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.helpers.selectors import matches
from edgekube.api.helpers.taints import OUT_OF_SERVICE
from edgekube.api.kinds.autoscaling_v2 import HORIZONTAL_POD_AUTOSCALERS
from edgekube.api.kinds.core_v1 import NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS
from edgekube.api.kinds.edgekube_rollouts_v1 import RolloutPolicy, StagedRollout
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.kinds.storage_v1 import STORAGE_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.api.types import (
    apps_v1,
    autoscaling_v2,
    certificates_v1,
    core_v1,
    policy_v1,
    storage_v1,
)
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem, Subject
from edgekube.server.checks.cluster import Cluster
from edgekube.server.controllers.pod_gc import is_out_of_service
from edgekube.server.controllers.volumes import local_path_provisioner as local_path
from edgekube.server.controllers.volumes.expander import expansion_obstacle, requested_expansion
from edgekube.server.health.claim_failures import binding_failure, claim_of, is_made_to_measure
from edgekube.server.health.pod_failures import workload_of

MAX_LIMITED_SECONDS = 900.0
"""The time for which an autoscaler may need more than its maxReplicas."""
SAME_APPLY_SECONDS = 60.0
"""A volume and a claim of the same size that are created within this time are probably a pair."""


def check_claim(claim: core_v1.PersistentVolumeClaim, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a claim cannot grow, or if it has no volume and no waiting pod reports that."""
    if claim.status.phase == "Bound":
        if message := _expansion_failure(claim, cluster):
            yield Problem(reason="ObjectNotReady", message=message, values={"resource": "pvc"})
        return
    waiting = (pod for pod in cluster.within(PODS, claim.metadata.namespace) if not pod.spec.node_name)
    if any(key == key_of(claim) for pod in waiting for key, _ in pod_claims(pod)):
        return
    classes = {each.metadata.name: each for each in cluster.of(STORAGE_CLASSES)}
    name = storage_class_name(claim)
    if waits_for_first_consumer(claim, classes) and not claim.spec.volume_name:
        return
    if found := binding_failure(claim, cluster.of(PERSISTENT_VOLUMES), classes=cluster.of(STORAGE_CLASSES)):
        yield found
        return
    if claim.spec.volume_name:
        message = f"The PersistentVolume {claim.spec.volume_name} does not exist."
    elif name in classes:
        message = f"The provisioner {classes[name].provisioner} has created no volume. "
        message += cluster.last_warning(claim, "ProvisioningFailed")
    else:
        known = ", ".join(sorted(classes)) or "none"
        message = f'No volume matches, and there is no StorageClass "{name}". Existing classes: {known}.'
    yield Problem(reason="ClaimWithoutVolume", message=message.strip())


def _expansion_failure(claim: core_v1.PersistentVolumeClaim, cluster: Cluster) -> str:
    """Return why a bound claim does not have the size that it requests, or ""."""
    conditions = claim.status.conditions
    for kind in ("ControllerResizeError", "NodeResizeError"):
        if failure := find_condition(conditions, kind):
            return failure.message
    size = requested_expansion(claim)
    # A file system grows only when a pod uses it.
    if not size or find_condition(conditions, "FileSystemResizePending"):
        return ""
    volume = cluster.of(PERSISTENT_VOLUMES).get(Key("", claim.spec.volume_name))
    if obstacle := expansion_obstacle(claim, volume):
        return obstacle
    if find_condition(conditions, "Resizing"):
        return cluster.last_warning(claim, "VolumeResizeFailed")
    return (
        f"The claim requests {size}, but its driver has not begun to expand it. Check the driver's resizer."
    )


def check_claim_copies(claim: core_v1.PersistentVolumeClaim, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a claim requests standby copies of a volume that edgekube does not manage."""
    key = volume_settings.ANNOTATIONS["copies"]
    is_requested = claim.metadata.annotations.get(key, "1") != "1" and claim.status.phase == "Bound"
    if is_requested and cluster.of(LOCAL_VOLUMES).get(Key("", claim.spec.volume_name)) is None:
        yield Problem(reason="AnnotationIgnored", message=f"{key} applies only to local-path volumes.")


def check_namespace(namespace: core_v1.Namespace, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if the restore of a deleted namespace has failed or was interrupted."""
    if UNFINISHED_RESTORE in namespace.metadata.annotations:
        message = "Objects can be missing, and the backups that are made now cannot restore the namespace."
        yield Problem(reason="NamespaceNotRestored", message=message)


def check_volume(volume: core_v1.PersistentVolume, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a PersistentVolume cannot be reclaimed, or if its claim has got another volume."""
    if volume.status.phase == "Failed":
        yield Problem(reason="VolumeNotReclaimed", message=volume.status.message)
    if volume.status.phase == "Bound" or volume.spec.persistent_volume_reclaim_policy != "Retain":
        return
    created = parse_time(volume.metadata.creation_timestamp)
    for claim in cluster.of(PERSISTENT_VOLUME_CLAIMS):
        is_provisioned = claim.spec.volume_name == f"pvc-{claim.metadata.uid}"
        if not is_provisioned or claim.spec.volume_name == volume.metadata.name:
            continue
        is_pair = abs(parse_time(claim.metadata.creation_timestamp) - created) < SAME_APPLY_SECONDS
        if claim_of(volume) == key_of(claim) or (is_pair and is_made_to_measure(volume, claim)):
            message = f"The claim {key_of(claim)} started with an empty {storage_class_name(claim)} volume."
            yield Problem(reason="VolumeBypassed", message=message)


def check_storage_class(storage_class: storage_v1.StorageClass, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a local-path class has an invalid or unknown setting."""
    mistakes = volume_settings.parameter_mistakes(storage_class.parameters)
    message = next(mistakes, "") or local_path.settings_refusal(storage_class)
    if message and storage_class.provisioner in volume_settings.PROVISIONERS:
        yield Problem(reason="StorageClassInvalid", message=message)


def check_node(node: core_v1.Node, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a node has returned, but still has the taint that allowed a failover."""
    if any(taint.key == OUT_OF_SERVICE for taint in node.spec.taints) and not is_out_of_service(node):
        message = "The taint keeps pods and standby copies off the node."
        yield Problem(reason="StillOutOfService", message=message)


def check_cloud_node(node: core_v1.Node, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a vendor's cloud controller has not initialized a node or updated its addresses."""
    provided = set(node.metadata.annotations.get(PROVIDED_IP_ANNOTATION, "").split(",")) - {""}
    listed = {each.address for each in node.status.addresses}
    if is_uninitialized(node):
        message = "No cloud controller has initialized the node, so a taint keeps pods off it."
        yield Problem(reason="WaitingForCloud", message=message)
    elif is_instance(node.spec.provider_id) and not provided <= listed:
        message = "The cloud controller has not listed the agent's address, so other nodes cannot use it."
        yield Problem(reason="WaitingForCloud", message=message)


def check_unexpected_instance(node: core_v1.Node, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a node expects a vendor's cloud controller. Use it without `cloud=external`."""
    if is_uninitialized(node) or (
        is_instance(node.spec.provider_id) and PROVIDED_IP_ANNOTATION in node.metadata.annotations
    ):
        message = "Without the server's setting, that controller would also manage your boards."
        yield Problem(reason="ExternalCloudNotSet", message=message)


def check_autoscaler(scaler: autoscaling_v2.HorizontalPodAutoscaler, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if an autoscaler cannot read its target or its metrics."""
    target = scaler.spec.scale_target_ref
    for kind in ("AbleToScale", "ScalingActive"):
        found = find_condition(scaler.status.conditions if scaler.status else (), kind)
        if found and found.status == "False" and found.reason != "ScalingDisabled":
            yield Problem(
                reason="AutoscalerFailing",
                message=found.message,
                variant="Resources" if found.reason.endswith("ResourceMetric") else "",
                values={"target": f"{target.kind.lower()}/{target.name}"},
                caused_by=(Subject(kind=target.kind, namespace=scaler.metadata.namespace, name=target.name),),
            )
            return


def check_autoscaler_range(
    scaler: autoscaling_v2.HorizontalPodAutoscaler, cluster: Cluster
) -> Iterator[Problem]:
    """Yield a problem if another autoscaler or maxReplicas prevents the number of pods that is needed."""
    meta = scaler.metadata
    for other in cluster.of(HORIZONTAL_POD_AUTOSCALERS):
        is_earlier = other.metadata.namespace == meta.namespace and other.metadata.name < meta.name
        if is_earlier and other.spec.scale_target_ref == scaler.spec.scale_target_ref:
            message = f"The autoscaler {other.metadata.name} has the same target."
            yield Problem(reason="AutoscalerLimited", message=message, variant="Duplicate")
    found = find_condition(scaler.status.conditions if scaler.status else (), "ScalingLimited")
    if (
        found
        and found.reason == "TooManyReplicas"
        and scaler.spec.min_replicas != scaler.spec.max_replicas
        and cluster.now() - parse_time(found.last_transition_time) > MAX_LIMITED_SECONDS
    ):
        message = f"The load requires more than {scaler.spec.max_replicas} pods."
        yield Problem(reason="AutoscalerLimited", message=message)


def check_budget(budget: policy_v1.PodDisruptionBudget, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a budget keeps a pod on a cordoned node, and waiting will not change that."""
    status = budget.status
    if status.disruptions_allowed or (status.desired_healthy or 0) < (status.expected_pods or 0):
        return
    for pod in cluster.within(PODS, budget.metadata.namespace):
        node = cluster.of(NODES).get(Key("", pod.spec.node_name))
        if node and node.spec.unschedulable and matches(budget.spec.selector, pod.metadata.labels):
            message = (
                f"Pod {pod.metadata.name} cannot be evicted from the cordoned node {node.metadata.name}, "
                f"because the budget requires {status.desired_healthy} of {status.expected_pods} pods."
            )
            yield Problem(reason="DrainBlocked", message=message)
            return


def check_rollout_policy(policy: RolloutPolicy, cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a wave selects no node, so that other nodes would be updated in its place."""
    nodes = cluster.of(NODES)
    for wave in policy.spec.waves:
        if wave.node_selector and not any(
            matches(wave.node_selector, each.metadata.labels) for each in nodes
        ):
            message = f"No node matches the nodeSelector of the wave {wave.name}."
            yield Problem(reason="WaveSelectsNoNode", message=message)


def check_deployment(owner: apps_v1.Deployment, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a pause holds back a new version."""
    if owner.spec.paused and (owner.status.updated_replicas or 0) < (
        owner.status.replicas or owner.spec.replicas or 0
    ):
        message = "The current pod template is not rolled out."
        yield Problem(reason="RolloutPaused", message=message)


def check_update_strategy(
    owner: apps_v1.StatefulSet | apps_v1.DaemonSet, _cluster: Cluster
) -> Iterator[Problem]:
    """Yield a problem if the strategy OnDelete or a partition holds back a new version."""
    status = owner.status
    strategy = owner.spec.update_strategy
    if status is None or strategy is None or POLICY_ANNOTATION in owner.metadata.annotations:
        return
    if isinstance(status, apps_v1.DaemonSetStatus):
        outdated = status.current_number_scheduled - (status.updated_number_scheduled or 0)
    else:
        outdated = status.replicas - (status.updated_replicas or 0)
    partition = getattr(strategy.rolling_update, "partition", 0)
    if outdated > 0 and (partition or strategy.type == "OnDelete"):
        setting = f"partition {partition}" if partition else "type OnDelete"
        message = f"Its updateStrategy has the {setting}. Pods with an earlier template: {outdated}."
        yield Problem(reason="RolloutPaused", message=message, variant="Strategy")


def check_rollout(rollout: StagedRollout, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if a staged rollout is paused, or cannot update one of its nodes."""
    status = rollout.status
    subject = Subject(
        kind=status.workload_kind, namespace=rollout.metadata.namespace, name=status.workload_name
    )
    if rollout.spec.paused and status.phase == "Paused":
        yield Problem(subject=subject, reason="RolloutPaused", message=status.message)
    failed = next((each for each in status.nodes if each.state == "Failed"), None)
    older = next((each for each in status.nodes if each.reason == AWAITS_REPAIR), None)
    if older and status.phase == "Complete":
        yield Problem(
            subject=subject, reason="UpdateNotApplied", message=f"Node {older.name}: {older.message}"
        )
    elif failed and status.phase in {"Progressing", "Complete"}:
        yield Problem(
            subject=subject, reason="UpdateNotApplied", message=f"Node {failed.name}: {failed.message}"
        )
    elif kept := next((each for each in status.nodes if each.reason == UNSCHEDULABLE), None):
        yield Problem(subject=subject, reason="UpdateNotApplied", message=f"Node {kept.name}: {kept.message}")


def check_rollout_config(rollout: StagedRollout, _cluster: Cluster) -> Iterator[Problem]:
    """Yield a problem if the pods of a staged rollout do not get the values of a ConfigMap or Secret."""
    status = rollout.status
    subject = Subject(
        kind=status.workload_kind, namespace=rollout.metadata.namespace, name=status.workload_name
    )
    if status.config_obstacle:
        yield Problem(subject=subject, reason="ConfigNotApplied", message=status.config_obstacle)
    if status.config_drift:
        yield Problem(subject=subject, reason="ConfigDiffers", message=status.config_drift)


def unapplied_update(pod: core_v1.Pod) -> Problem | None:
    """Return a problem if a pod keeps running because its node cannot resize it."""
    for each in pod.status.conditions:
        if each.type in {"PodResizePending", "PodResizeInProgress"}:
            message = f"Pod {pod.metadata.name}: {each.message or each.type}"
            return Problem(subject=workload_of(pod), reason="UpdateNotApplied", message=message)
    return None


def check_join_request(
    request: certificates_v1.CertificateSigningRequest, _cluster: Cluster
) -> Iterator[Problem]:
    """Yield a problem if a board waits for approval. All share one, because any host can send requests."""
    if request.spec.username == JOIN_USER and not request.status.conditions:
        message = f"The board {request.metadata.annotations.get(NAME_ANNOTATION, '')} has requested to join."
        yield Problem(reason="JoinRequestWaiting", subject=CLUSTER, message=message)
