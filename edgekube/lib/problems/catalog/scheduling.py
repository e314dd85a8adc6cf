"""The problems of workloads whose pods cannot get a node, a device or a volume."""

from edgekube.lib.problems.entry import (
    Entry,
    Fix,
)

ENTRIES = {
    "NoNodeToRunOn": Entry(
        summary="has no node to run on",
        remedy="Add a node to the cluster. List the nodes:",
        command="kubectl get nodes",
        docs="pods.md#a-pod-stays-pending",
    ),
    "NodesCordoned": Entry(
        summary="needs a node that is cordoned",
        remedy="Uncordon the node when its maintenance is finished:",
        command="kubectl uncordon {node}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "NodesUnavailable": Entry(
        summary="needs a node that is offline or has a fault",
        remedy="Fix the node's problem, and the pod starts by itself. List the problems of the nodes:",
        command="edgekube status",
        docs="pods.md#a-pod-stays-pending",
    ),
    "UntoleratedTaint": Entry(
        summary="is kept off its nodes by a taint",
        remedy="Add a toleration to the pod, or remove the taint from a node. List the taints:",
        command="kubectl get nodes -o 'custom-columns=NAME:.metadata.name,TAINTS:.spec.taints[*].key'",
        docs="pods.md#a-pod-stays-pending",
    ),
    "NoMatchingNode": Entry(
        summary="selects no node",
        remedy="Correct the pod's nodeSelector or node affinity, or add the label to a node. List the "
        "labels:",
        command="kubectl get nodes --show-labels",
        docs="pods.md#a-pod-stays-pending",
        variants={
            "NodeName": Fix(
                "Correct or remove nodeName in the pod's spec. List the nodes:", "kubectl get nodes"
            )
        },
    ),
    "DaemonSetWithoutNodes": Entry(
        severity="Warning",
        summary="runs on no node",
        remedy="Correct its node selection or its tolerations, or add the label to a node. List the labels:",
        command="kubectl get nodes --show-labels",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "ServiceWithoutNodes": Entry(
        summary="runs on no node, so its Service is unreachable",
        remedy="Correct its node selection or its tolerations, or add the label to a node. List the labels:",
        command="kubectl get nodes --show-labels",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "InsufficientCPU": Entry(
        summary="requests more CPU than any node has free",
        remedy="Lower the pod's CPU request, remove other pods, or add a node. Show what the pod requests:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "InsufficientMemory": Entry(
        summary="requests more memory than any node has free",
        remedy="Lower the pod's memory request, remove other pods, or add a node. Show what the pod "
        "requests:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "InsufficientStorage": Entry(
        summary="requests more disk space than any node has free",
        remedy="Lower the pod's ephemeral-storage request, or give a node a larger disk. Show what the pod "
        "requests:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "RequestTooLarge": Entry(
        summary="requests more than any node has in total",
        remedy="Check the amount and the unit of the request, or add a larger node. Show what the pod "
        "requests:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "TooManyPods": Entry(
        summary="finds no node with room for another pod",
        remedy="Remove pods, add a node, or run `sudo edgekube config set max-pods=NUMBER` on a node. "
        "List the number of pods on each node:",
        command="kubectl get boards",
        docs="pods.md#a-pod-stays-pending",
    ),
    "HostPortInUse": Entry(
        summary="needs a host port that another pod uses",
        remedy="Select another hostPort, or use a Service. If the workload's own old pod has the port, set "
        "the Deployment's strategy to Recreate. Show the pod's ports:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "MemoryLimitsUnavailable": Entry(
        summary="has a memory limit that no node can enforce",
        remedy="Run sudo edgekube status --fix on the nodes and reboot them, or remove the limit. List the "
        "problems of the nodes:",
        command="edgekube status",
        docs="pods.md#a-pod-stays-pending",
    ),
    "AgentTooOld": Entry(
        summary="needs a feature that its nodes do not have",
        remedy="Upgrade edgekube on the nodes. List their versions:",
        command="edgekube node list",
        docs="pods.md#a-pod-stays-pending",
    ),
    "PodAffinityUnsatisfied": Entry(
        summary="must run beside a pod that it cannot join",
        remedy="Start the pod that its podAffinity selects, or relax that rule. List the pods with their "
        "nodes and labels:",
        command="kubectl -n {namespace} get pods -o wide --show-labels",
        docs="pods.md#a-pod-stays-pending",
    ),
    "PodAntiAffinityConflict": Entry(
        summary="may not share a node with other pods",
        remedy="Run fewer replicas, make the podAntiAffinity rule preferred instead of required, or add a "
        "node. If only a rollout is stuck, set its maxUnavailable to 1. List the pods and their nodes:",
        command="kubectl -n {namespace} get pods -o wide",
        docs="pods.md#a-pod-stays-pending",
    ),
    "TopologyLabelMissing": Entry(
        summary="is spread by a label that its nodes do not have",
        remedy="Add the label in the pod's topologyKey to the nodes, or correct that key. List the labels:",
        command="kubectl get nodes --show-labels",
        docs="pods.md#a-pod-stays-pending",
    ),
    "TopologySpreadUnsatisfied": Entry(
        summary="cannot be spread evenly",
        remedy="Raise maxSkew, set whenUnsatisfiable to ScheduleAnyway, or make room in the zone with the "
        "fewest pods. List the pods and their nodes:",
        command="kubectl -n {namespace} get pods -o wide",
        docs="pods.md#a-pod-stays-pending",
    ),
    "SchedulingGated": Entry(
        summary="is held back by a scheduling gate",
        remedy="Check the controller that owns the gate, or remove the gate from the pod's schedulingGates. "
        "Show the pod:",
        command="kubectl -n {namespace} get {target} -o yaml",
        docs="pods.md#a-pod-stays-pending",
    ),
    "SchedulerMissing": Entry(
        summary="names a scheduler that has not placed it",
        remedy="Start that scheduler, or remove schedulerName from the pod template. Show the pod:",
        command="kubectl -n {namespace} get {target} -o yaml",
        docs="pods.md#a-pod-stays-pending",
    ),
    "Unschedulable": Entry(
        summary="cannot be scheduled on any node",
        remedy="Change the pod or a node so that it meets the rule that the scheduler's message names. Show "
        "the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "DeviceMissing": Entry(
        summary="needs a device that no suitable node has",
        remedy="Connect the device to a node, or correct its name in the pod's limits. A device of another "
        "vendor also needs its plugin. List the devices of the nodes:",
        command="kubectl get resourceslices -o yaml",
        docs="pods.md#a-device-is-missing",
    ),
    "DeviceInUse": Entry(
        summary="needs a device that another pod uses",
        remedy="Stop the other pod, or connect another device. If the workload's own old pod has the "
        "device, set the Deployment's strategy to Recreate. List the claims:",
        command="kubectl -n {namespace} get resourceclaims",
        docs="pods.md#a-device-is-missing",
    ),
    "DeviceClaimUnsatisfied": Entry(
        summary="finds no free device that matches its claim",
        remedy="Connect a matching device, stop the pod that uses it, or correct the claim's selectors. "
        "Show the claims:",
        command="kubectl -n {namespace} describe resourceclaims",
        docs="pods.md#a-device-is-missing",
    ),
    "DeviceClaimInvalid": Entry(
        summary="has a device claim that is missing or invalid",
        remedy="Create or correct the ResourceClaim, ResourceClaimTemplate or DeviceClass that the message "
        "names. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-device-is-missing",
    ),
    "DeviceDisconnected": Entry(
        summary="needs a device that was disconnected",
        remedy="Connect the device to node {node}, and the container starts by itself. If it is connected, "
        "correct its name in the pod's spec. Show the pod:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-device-is-missing",
    ),
    "DeviceSetupFailed": Entry(
        summary="cannot set up its device",
        remedy="Check that the device's driver or plugin runs on the pod's node. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-device-is-missing",
    ),
    "ClaimMissing": Entry(
        summary="needs a volume claim that does not exist",
        remedy="Create the claim, or correct its name in the pod's spec. List the existing claims:",
        command="kubectl -n {namespace} get persistentvolumeclaims",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "ClaimDeleted": Entry(
        summary="needs a volume claim that is being deleted",
        remedy="Stop the pods that still use the claim, and then create the claim again. Show which pods "
        "use it:",
        command="kubectl -n {namespace} describe persistentvolumeclaim/{claim}",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "StorageClassMissing": Entry(
        summary="needs a StorageClass that does not exist",
        remedy="Create the StorageClass, or create the claim again with another storageClassName. List the "
        "classes:",
        command="kubectl get storageclasses",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "AccessModeUnsupported": Entry(
        summary="requests an access mode that its storage does not offer",
        remedy="Create the claim again with ReadWriteOnce, or use network storage such as NFS. Show the "
        "claim:",
        command="kubectl -n {namespace} describe persistentvolumeclaim/{claim}",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "ClaimUnbound": Entry(
        summary="is waiting for a volume",
        remedy="Create a PersistentVolume that matches the claim, or check the provisioner of its "
        "StorageClass. Show the claim's events:",
        command="kubectl -n {namespace} describe persistentvolumeclaim/{claim}",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "ClaimInUse": Entry(
        summary="needs a volume that another pod uses",
        remedy="Stop the other pod. If it is the workload's own old pod, set the Deployment's strategy to "
        "Recreate. List the pods:",
        command="kubectl -n {namespace} get pods -o wide",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "VolumeLost": Entry(
        summary="has a claim whose volume was deleted",
        remedy="Create the PersistentVolume again, or replace the claim and restore its data from a backup. "
        "Show the claim:",
        command="kubectl -n {namespace} describe persistentvolumeclaim/{claim}",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "VolumeNodeRemoved": Entry(
        summary="has a volume on a node that was removed",
        remedy="If the node's disk is intact, join it again under the same name. Otherwise, recover the "
        "volume as `edgekube volume list` suggests. Show the claim:",
        command="kubectl -n {namespace} describe persistentvolumeclaim/{claim}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "VolumeNodeUnavailable": Entry(
        summary="has a volume on a node that is offline or has a fault",
        remedy="Fix that node, or recover the volume on another one. Show the node's problem:",
        command="edgekube status",
        docs="pods.md#a-pod-stays-pending",
    ),
    "VolumeNodeCordoned": Entry(
        summary="has a volume on a cordoned node",
        remedy="Move the volume with `edgekube volume move`, or finish the node's maintenance and uncordon "
        "it:",
        command="kubectl uncordon {node}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "VolumeNodeConflict": Entry(
        summary="cannot run where its volume is",
        remedy="Make the pod's node selection and devices match the location of all its volumes, or run "
        "`edgekube volume move`. List the volumes and their locations:",
        command="kubectl describe persistentvolumes",
        docs="pods.md#a-pod-stays-pending",
    ),
    "VolumesSplit": Entry(
        summary="has volumes on different nodes",
        remedy="If only one of them was recovered, their data is from different moments, so consider "
        "`edgekube backup restore`. To start the pod with the present data, run:",
        command="edgekube volume move {claim} -n {namespace} --to {node}",
        docs="pods.md#a-pod-stays-pending",
    ),
    "HostPathMissing": Entry(
        summary="needs a path that its node does not have",
        remedy="Mount the disk or create the path on node {node}, or correct the hostPath and its type. If "
        "another node has the path, add a nodeSelector. Show the pod's volumes:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-cannot-start",
    ),
    "WaitingForData": Entry(
        summary="waits for the data of a volume",
        remedy="The pod starts when the volume is ready. Show the volume's state and its problems:",
        command="edgekube volume list -n {namespace}",
        docs="pods.md#a-container-cannot-start",
    ),
    "VolumeMountFailed": Entry(
        summary="cannot mount a volume",
        remedy="Check the path, disk or file server that the message names. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-cannot-start",
    ),
}
