"""Define the problems of workloads, and their remedies.

`edgekube status` and all dashboards show this text, and docs/reference/workload-problems.md is generated from
it. Each type of problem stands for one cause. If two causes need different actions, add a type.
"""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkloadRemedy:
    """The text that describes one type of workload problem and how to fix it.

    Attributes:
        summary: A short description, which is shown after the workload's name.
        remedy: What the user should do. Its last sentence introduces a suggested kubectl command.
        arguments: The arguments of that command. `{target}` is replaced with the failing pod as pod/NAME, or
            with the workload if no pod is named. `{namespace}`, `{container}`, `{claim}`, `{node}` and
            `{rollout}` are replaced with the names of the affected objects.
        is_namespaced: Whether the command needs the workload's namespace.
    """

    summary: str
    remedy: str
    arguments: str = "describe {target}"
    is_namespaced: bool = True

    @property
    def advice(self) -> str:
        """The remedy without the sentence that introduces the command."""
        before, _, _ = self.remedy.rpartition(". ")
        return f"{before}." if before else "Run edgekube status to see the details."


SCHEDULING: Mapping[str, WorkloadRemedy] = {
    "NoNodes": WorkloadRemedy(
        summary="has no node to run on",
        remedy="Add a node to the cluster. List the nodes:",
        arguments="get nodes",
        is_namespaced=False,
    ),
    "NodesCordoned": WorkloadRemedy(
        summary="needs a node that is cordoned",
        remedy="Run kubectl uncordon for the node when its maintenance is finished. List the nodes:",
        arguments="get nodes",
        is_namespaced=False,
    ),
    "NodesUnavailable": WorkloadRemedy(
        summary="needs a node that is offline or has a fault",
        remedy="Fix the node's problem, and the pod starts by itself. List the problems of the nodes:",
        arguments="get boards -o wide",
        is_namespaced=False,
    ),
    "UntoleratedTaint": WorkloadRemedy(
        summary="is kept off its nodes by a taint",
        remedy="Add a toleration to the pod, or remove the taint from a node. List the taints:",
        arguments="get nodes -o 'custom-columns=NAME:.metadata.name,TAINTS:.spec.taints[*].key'",
        is_namespaced=False,
    ),
    "NoMatchingNode": WorkloadRemedy(
        summary="selects no node",
        remedy=(
            "Correct the pod's nodeSelector or node affinity, or add the label to a node. List the labels:"
        ),
        arguments="get nodes --show-labels",
        is_namespaced=False,
    ),
    "InsufficientCPU": WorkloadRemedy(
        summary="requests more CPU than any node has free",
        remedy="Lower the pod's CPU request, remove other pods, or add a node. Show what the pod requests:",
    ),
    "InsufficientMemory": WorkloadRemedy(
        summary="requests more memory than any node has free",
        remedy=(
            "Lower the pod's memory request, remove other pods, or add a node. Show what the pod requests:"
        ),
    ),
    "InsufficientStorage": WorkloadRemedy(
        summary="requests more disk space than any node has free",
        remedy=(
            "Lower the pod's ephemeral-storage request, or give a node a larger disk. Show what the pod "
            "requests:"
        ),
    ),
    "RequestTooLarge": WorkloadRemedy(
        summary="requests more than any node has in total",
        remedy=(
            "Check the amount and the unit of the request, or add a larger node. Show what the pod requests:"
        ),
    ),
    "TooManyPods": WorkloadRemedy(
        summary="finds no node with room for another pod",
        remedy=(
            "Remove pods, raise the agent's --max-pods, or add a node. List the number of pods on each node:"
        ),
        arguments="get boards",
        is_namespaced=False,
    ),
    "HostPortInUse": WorkloadRemedy(
        summary="needs a host port that another pod uses",
        remedy=(
            "Select another hostPort, or use a Service. If the workload's own old pod has the port, set the "
            "Deployment's strategy to Recreate. Show the pod's ports:"
        ),
    ),
    "MemoryLimitsUnavailable": WorkloadRemedy(
        summary="has a memory limit that no node can enforce",
        remedy=(
            "Run sudo edgekube doctor --fix on the nodes and reboot them, or remove the limit. List the "
            "problems of the nodes:"
        ),
        arguments="get boards -o wide",
        is_namespaced=False,
    ),
    "AgentTooOld": WorkloadRemedy(
        summary="needs a feature that its nodes do not have",
        remedy="Upgrade edgekube on the nodes. List their versions:",
        arguments="get nodes",
        is_namespaced=False,
    ),
    "PodAffinityUnsatisfied": WorkloadRemedy(
        summary="must run beside a pod that it cannot join",
        remedy=(
            "Start the pod that its podAffinity selects, or relax that rule. List the pods with their nodes "
            "and labels:"
        ),
        arguments="get pods -o wide --show-labels",
    ),
    "PodAntiAffinityConflict": WorkloadRemedy(
        summary="may not share a node with other pods",
        remedy=(
            "Run fewer replicas, make the podAntiAffinity rule preferred instead of required, or add a "
            "node. List the pods and their nodes:"
        ),
        arguments="get pods -o wide",
    ),
    "TopologyLabelMissing": WorkloadRemedy(
        summary="is spread by a label that its nodes do not have",
        remedy="Add the label in the pod's topologyKey to the nodes, or correct that key. List the labels:",
        arguments="get nodes --show-labels",
        is_namespaced=False,
    ),
    "TopologySpreadUnsatisfied": WorkloadRemedy(
        summary="cannot be spread evenly",
        remedy=(
            "Raise maxSkew, set whenUnsatisfiable to ScheduleAnyway, or make room in the zone with the "
            "fewest pods. List the pods and their nodes:"
        ),
        arguments="get pods -o wide",
    ),
    "SchedulingGated": WorkloadRemedy(
        summary="is held back by a scheduling gate",
        remedy=(
            "Check the controller that owns the gate, or remove the gate from the pod's schedulingGates. "
            "Show the pod:"
        ),
        arguments="get {target} -o yaml",
    ),
    "SchedulerMissing": WorkloadRemedy(
        summary="names a scheduler that has not placed it",
        remedy="Start that scheduler, or remove schedulerName from the pod template. Show the pod:",
        arguments="get {target} -o yaml",
    ),
    "Unschedulable": WorkloadRemedy(
        summary="cannot be scheduled on any node",
        remedy=(
            "Change the pod or a node so that it meets the rule that the scheduler's message names. Show the "
            "pod's events:"
        ),
    ),
}
"""The remedies if the scheduler cannot place a pod."""

DEVICES: Mapping[str, WorkloadRemedy] = {
    "DeviceMissing": WorkloadRemedy(
        summary="needs a device that no suitable node has",
        remedy=(
            "Connect the device to a node, or correct its name in the pod's limits. A device of another "
            "vendor also needs its plugin. List the devices of the nodes:"
        ),
        arguments="get resourceslices -o yaml",
        is_namespaced=False,
    ),
    "DeviceInUse": WorkloadRemedy(
        summary="needs a device that another pod uses",
        remedy=(
            "Stop the other pod, or connect another device. If the workload's own old pod has the device, "
            "set the Deployment's strategy to Recreate. List the claims:"
        ),
        arguments="get resourceclaims",
    ),
    "DeviceClaimUnsatisfied": WorkloadRemedy(
        summary="finds no free device that matches its claim",
        remedy=(
            "Connect a matching device, stop the pod that uses it, or correct the claim's selectors. Show "
            "the claims:"
        ),
        arguments="describe resourceclaims",
    ),
    "DeviceClaimInvalid": WorkloadRemedy(
        summary="has a device claim that is missing or invalid",
        remedy=(
            "Create or correct the ResourceClaim, ResourceClaimTemplate or DeviceClass that the message "
            "names. Show the pod's events:"
        ),
    ),
    "DeviceDisconnected": WorkloadRemedy(
        summary="needs a device that was disconnected",
        remedy=(
            "Connect the device to the same node again, and the container starts by itself. Show the pod "
            "and its node:"
        ),
        arguments="get {target} -o wide",
    ),
    "DeviceSetupFailed": WorkloadRemedy(
        summary="cannot set up its device",
        remedy="Check that the device's driver or plugin runs on the pod's node. Show the pod's events:",
    ),
}
"""The remedies if a pod cannot get a device."""

VOLUMES: Mapping[str, WorkloadRemedy] = {
    "ClaimMissing": WorkloadRemedy(
        summary="needs a volume claim that does not exist",
        remedy="Create the claim, or correct its name in the pod's spec. List the existing claims:",
        arguments="get persistentvolumeclaims",
    ),
    "ClaimDeleted": WorkloadRemedy(
        summary="needs a volume claim that is being deleted",
        remedy=(
            "Stop the pods that still use the claim, and then create the claim again. Show which pods use it:"
        ),
        arguments="describe persistentvolumeclaim/{claim}",
    ),
    "StorageClassMissing": WorkloadRemedy(
        summary="needs a StorageClass that does not exist",
        remedy=(
            "Create the StorageClass, or create the claim again with another storageClassName. List the "
            "classes:"
        ),
        arguments="get storageclasses",
        is_namespaced=False,
    ),
    "AccessModeUnsupported": WorkloadRemedy(
        summary="requests an access mode that its storage does not offer",
        remedy=(
            "Create the claim again with ReadWriteOnce, or use network storage such as NFS. Show the claim:"
        ),
        arguments="describe persistentvolumeclaim/{claim}",
    ),
    "ClaimUnbound": WorkloadRemedy(
        summary="is waiting for a volume",
        remedy=(
            "Create a PersistentVolume that matches the claim, or check the provisioner of its "
            "StorageClass. Show the claim's events:"
        ),
        arguments="describe persistentvolumeclaim/{claim}",
    ),
    "ClaimInUse": WorkloadRemedy(
        summary="needs a volume that another pod uses",
        remedy=(
            "Stop the other pod. If it is the workload's own old pod, set the Deployment's strategy to "
            "Recreate. List the pods:"
        ),
        arguments="get pods -o wide",
    ),
    "VolumeLost": WorkloadRemedy(
        summary="has a claim whose volume was deleted",
        remedy=(
            "Create the PersistentVolume again, or replace the claim and restore its data from a backup. "
            "Show the claim:"
        ),
        arguments="describe persistentvolumeclaim/{claim}",
    ),
    "VolumeNodeRemoved": WorkloadRemedy(
        summary="has a volume on a node that was removed",
        remedy=(
            "If the node's disk is intact, join it again under the same name. Otherwise, recover the "
            "volume as `edgekube volume list` suggests. Show the claim:"
        ),
        arguments="describe persistentvolumeclaim/{claim}",
    ),
    "VolumeNodeUnavailable": WorkloadRemedy(
        summary="has a volume on a node that is offline or has a fault",
        remedy="Fix that node, or recover the volume on another one. Show the node's problem:",
        arguments="get boards {node} -o wide",
        is_namespaced=False,
    ),
    "VolumeNodeCordoned": WorkloadRemedy(
        summary="has a volume on a cordoned node",
        remedy=(
            "Move the volume with `edgekube volume move`, or finish the node's maintenance and uncordon it:"
        ),
        arguments="uncordon {node}",
        is_namespaced=False,
    ),
    "VolumeNodeConflict": WorkloadRemedy(
        summary="cannot run where its volume is",
        remedy=(
            "Make the pod's node selection and devices match the location of all its volumes, or run "
            "`edgekube volume move`. List the volumes and their locations:"
        ),
        arguments="describe persistentvolumes",
        is_namespaced=False,
    ),
    "VolumeMountFailed": WorkloadRemedy(
        summary="cannot mount a volume",
        remedy="Check the path, disk or file server that the message names. Show the pod's events:",
    ),
}
"""The remedies if a pod cannot get a volume."""

IMAGES: Mapping[str, WorkloadRemedy] = {
    "InvalidImageName": WorkloadRemedy(
        summary="has an invalid image name",
        remedy=(
            "Correct the image name. It has the form REGISTRY/NAME:TAG, with the name in lowercase. Show "
            "the pod:"
        ),
    ),
    "ImageNotFound": WorkloadRemedy(
        summary="needs an image that its registry does not have",
        remedy=(
            "Push the image, or correct its name or tag. For a Deployment, run kubectl set image "
            "deployment/NAME CONTAINER=IMAGE. Show the pod's containers and events:"
        ),
    ),
    "ImageAccessDenied": WorkloadRemedy(
        summary="may not pull its image",
        remedy=(
            "Check the image name, because registries also deny access to names that do not exist. For a "
            "private image, add or correct the pod's imagePullSecrets. Show the pod's events:"
        ),
    ),
    "ImageNotImported": WorkloadRemedy(
        summary="needs an image that is not on its node",
        remedy=(
            "Import the image on the node with edgekube image import, or change the imagePullPolicy. Show "
            "the pod and its node:"
        ),
        arguments="get {target} -o wide",
    ),
    "ImageWrongArchitecture": WorkloadRemedy(
        summary="has an image for another processor",
        remedy=(
            "Build the image for the node's architecture, such as linux/arm64, or select other nodes. List "
            "their architectures:"
        ),
        arguments="get nodes -L kubernetes.io/arch",
        is_namespaced=False,
    ),
    "ImagePullDeferred": WorkloadRemedy(
        summary="is waiting for a data budget to pull its image",
        remedy=(
            "Wait until the budget or the metered hours allow the pull, raise the budget, or import the "
            "image on the node. Show the node:"
        ),
        arguments="describe node {node}",
        is_namespaced=False,
    ),
    "ImageDiskFull": WorkloadRemedy(
        summary="has no disk space for its image",
        remedy="Free disk space on the node, or give it a larger disk. Show the node's disk usage:",
        arguments="get boards {node}",
        is_namespaced=False,
    ),
    "RegistryRateLimited": WorkloadRemedy(
        summary="has reached the pull limit of its registry",
        remedy=(
            "Wait until the limit resets, log in to the registry with a pull Secret, or use a mirror. Show "
            "the pod's events:"
        ),
    ),
    "RegistryUntrusted": WorkloadRemedy(
        summary="cannot establish TLS with its registry",
        remedy=(
            "Add the registry's CA, or its http:// endpoint, to registries.yaml on the node. Also check the "
            "node's clock. Show the pod's events:"
        ),
    ),
    "RegistryUnreachable": WorkloadRemedy(
        summary="cannot reach its registry",
        remedy=(
            "Check the registry's address, and the node's DNS and internet access. Without them, import the "
            "image on the node. Show the pod's events:"
        ),
    ),
    "ImagePullFailed": WorkloadRemedy(
        summary="cannot pull its image",
        remedy=(
            "Check the image name, the pull Secret and the node's registry access. Show the pod's events:"
        ),
    ),
}
"""The remedies if a node cannot provide an image."""

CONTAINERS: Mapping[str, WorkloadRemedy] = {
    "SecretMissing": WorkloadRemedy(
        summary="needs a Secret that does not exist",
        remedy="Create the Secret, or correct its name in the pod's spec. List the existing Secrets:",
        arguments="get secrets",
    ),
    "ConfigMapMissing": WorkloadRemedy(
        summary="needs a ConfigMap that does not exist",
        remedy="Create the ConfigMap, or correct its name in the pod's spec. List the existing ConfigMaps:",
        arguments="get configmaps",
    ),
    "KeyMissing": WorkloadRemedy(
        summary="needs a key that its Secret or ConfigMap does not have",
        remedy="Add the key, or correct its name in the pod's spec. Show which keys the pod uses:",
    ),
    "CommandNotFound": WorkloadRemedy(
        summary="has a command that its image cannot run",
        remedy=(
            "Correct the container's command, or add the program to the image and make it executable. Show "
            "the command:"
        ),
    ),
    "RunsAsRoot": WorkloadRemedy(
        summary="may not run as its image's user",
        remedy=(
            "Set runAsUser in the pod's securityContext to a number other than 0, or remove runAsNonRoot. "
            "Show the pod:"
        ),
        arguments="get {target} -o yaml",
    ),
    "PodNetworkFailed": WorkloadRemedy(
        summary="cannot set up its network",
        remedy=(
            "Run sudo edgekube doctor on the pod's node. If it finds no fault, correct the pod setting that "
            "the message names. Show the pod's events:"
        ),
    ),
    "StartFailed": WorkloadRemedy(
        summary="cannot start a container",
        remedy="Correct the container's command, environment or security context. Show the pod's events:",
    ),
    "CrashLoopBackOff": WorkloadRemedy(
        summary="keeps restarting",
        remedy=(
            "Fix the error at the end of the container's log, such as a wrong setting or an unreachable "
            "database. Read the log of the container's previous run, which failed:"
        ),
        arguments="logs {target} -c {container} --previous",
    ),
    "ContainerCompletes": WorkloadRemedy(
        summary="keeps restarting because its command finishes",
        remedy=(
            "Keep the program in the foreground, or use a Job for a task that finishes. Read the log of the "
            "previous run:"
        ),
        arguments="logs {target} -c {container} --previous",
    ),
    "OOMKilled": WorkloadRemedy(
        summary="runs out of memory",
        remedy="Raise the container's memory limit, or reduce its memory use. Show its current limits:",
    ),
    "NodeOutOfMemory": WorkloadRemedy(
        summary="is killed because its node runs out of memory",
        remedy=(
            "Give the pods on the node memory requests and limits, or move some of them. List the pods by "
            "memory use:"
        ),
        arguments="top pods -A --sort-by memory",
        is_namespaced=False,
    ),
    "ProbeFailed": WorkloadRemedy(
        summary="fails a probe",
        remedy=("Check the app, and the probe's port, path and timing. Show the pod's probes and events:"),
    ),
}
"""The remedies if a container does not start or does not keep running."""

ADMISSION: Mapping[str, WorkloadRemedy] = {
    "QuotaExceeded": WorkloadRemedy(
        summary="is blocked by a quota",
        remedy=(
            "Raise the quota, or lower the number of pods or their requests and limits. Show how much of "
            "the quota is used:"
        ),
        arguments="describe resourcequotas",
    ),
    "QuotaRequiresResources": WorkloadRemedy(
        summary="lacks requests or limits that a quota requires",
        remedy="Add the requests and limits that the message names to every container. Show the quota:",
        arguments="describe resourcequotas",
    ),
    "LimitRangeViolated": WorkloadRemedy(
        summary="has requests or limits outside the allowed range",
        remedy=(
            "Change the container's requests and limits, or change the LimitRange. Show the allowed range:"
        ),
        arguments="describe limitranges",
    ),
    "PodSecurityViolated": WorkloadRemedy(
        summary="violates the Pod Security level of its namespace",
        remedy="Change the settings that the message names, or lower the namespace's level. Show the level:",
        arguments="get namespace {namespace} --show-labels",
        is_namespaced=False,
    ),
    "ServiceAccountMissing": WorkloadRemedy(
        summary="needs a ServiceAccount that does not exist",
        remedy="Create the ServiceAccount, or correct serviceAccountName. List the existing accounts:",
        arguments="get serviceaccounts",
    ),
    "WebhookUnavailable": WorkloadRemedy(
        summary="is blocked by a webhook that does not respond",
        remedy=(
            "Start the webhook's pods, or delete its configuration if it was uninstalled. List the webhooks:"
        ),
        arguments="get validatingwebhookconfigurations,mutatingwebhookconfigurations",
        is_namespaced=False,
    ),
    "PolicyDenied": WorkloadRemedy(
        summary="is rejected by an admission policy",
        remedy=(
            "Change the pod template as the message requires, or ask the policy's owner for an exception. "
            "Show the details:"
        ),
    ),
    "FailedCreate": WorkloadRemedy(
        summary="cannot create its pods",
        remedy="Correct the pod template, or create the object that it refers to. Show the details:",
    ),
}
"""The remedies if the API server rejects the pods."""

OTHER: Mapping[str, WorkloadRemedy] = {
    "NodeNotReady": WorkloadRemedy(
        summary="has pods on a node that is not ready",
        remedy=(
            "Fix the node's problem, unless the node is expected to be offline. Show the problem and its "
            "remedy:"
        ),
        arguments="get boards {node} -o wide",
        is_namespaced=False,
    ),
    "RolloutStalled": WorkloadRemedy(
        summary="has a stalled rollout",
        remedy=(
            "Correct the new pod template, or go back to the previous one. Show what the rollout is waiting "
            "for:"
        ),
    ),
    "RolloutRolledBack": WorkloadRemedy(
        summary="was rolled back",
        remedy=(
            "Correct the new pod template, or restore the previous one. Show the nodes on which the update "
            "has failed:"
        ),
        arguments="describe stagedrollout {rollout}",
    ),
    "RolloutBlocked": WorkloadRemedy(
        summary="has a blocked rollout",
        remedy=(
            "Remove the cause that the message names, for example by creating the missing RolloutPolicy. "
            "Show the rollout:"
        ),
        arguments="describe stagedrollout {rollout}",
    ),
    "NotReady": WorkloadRemedy(
        summary="does not become ready",
        remedy=(
            "Check the pod's events for a step that does not finish, such as an image pull or an init "
            "container. Show what the pod is waiting for:"
        ),
    ),
    "Failed": WorkloadRemedy(
        summary="has failed",
        remedy=(
            "Fix the error in the container's log. Then delete the workload, and create it again if it must "
            "still run. Read the log of the container that failed:"
        ),
        arguments="logs {target} -c {container}",
    ),
    "DeadlineExceeded": WorkloadRemedy(
        summary="ran longer than its deadline",
        remedy=(
            "Raise activeDeadlineSeconds, or find out why the task is slow. Then create the workload again. "
            "Show its events:"
        ),
    ),
    "Evicted": WorkloadRemedy(
        summary="was evicted from its node",
        remedy=(
            "Free the resource that the message names, or correct the pod's requests and limits. Then "
            "create the pod again, preferably with a Deployment. Show the details:"
        ),
    ),
    "RejectedByNode": WorkloadRemedy(
        summary="was rejected by its node",
        remedy=(
            "Correct the setting that the message names, or remove nodeName so that the scheduler selects a "
            "node. Then create the pod again. Show the details:"
        ),
    ),
    "Terminated": WorkloadRemedy(
        summary="has failed",
        remedy=(
            "Fix the cause that the message or the events name. Then delete the workload, and create it "
            "again if it must still run. Show its events:"
        ),
    ),
}
"""The remedies if a workload is not ready or has failed for another reason."""

WORKLOADS: Mapping[str, WorkloadRemedy] = {
    **SCHEDULING,
    **DEVICES,
    **VOLUMES,
    **IMAGES,
    **CONTAINERS,
    **ADMISSION,
    **OTHER,
}
"""All remedies, by the type of the WorkloadProblem."""
