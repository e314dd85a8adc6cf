"""The problems of workloads whose pods are rejected, do not start or do not keep running."""

from edgekube.lib.problems.entry import Entry, Fix

_DURING_UPDATE = {
    "SharedWithOldPod": Fix(
        "The old pod still runs, and may hold a lock or a port that the new one needs. In that case, replace "
        "the Deployment's strategy with `type: Recreate`. Otherwise, fix the error in the log. Read the log:",
        "kubectl -n {namespace} logs {target} -c {container}",
    )
}

ENTRIES = {
    "SecretMissing": Entry(
        summary="needs a Secret that does not exist",
        remedy="Create the Secret, or correct its name in the pod's spec. List the existing Secrets:",
        command="kubectl -n {namespace} get secrets",
        docs="pods.md#a-secret-or-configmap-is-missing",
    ),
    "ConfigMapMissing": Entry(
        summary="needs a ConfigMap that does not exist",
        remedy="Create the ConfigMap, or correct its name in the pod's spec. List the existing ConfigMaps:",
        command="kubectl -n {namespace} get configmaps",
        docs="pods.md#a-secret-or-configmap-is-missing",
    ),
    "KeyMissing": Entry(
        summary="needs a key that its Secret or ConfigMap does not have",
        remedy="Add the key, or correct its name in the pod's spec. Show which keys the pod uses:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-secret-or-configmap-is-missing",
    ),
    "CommandNotFound": Entry(
        summary="has a command that its image cannot run",
        remedy="Correct the container's command, or add the program to the image and make it executable. "
        "Show the command:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-cannot-start",
    ),
    "RunsAsRoot": Entry(
        summary="may not run as its image's user",
        remedy="Set runAsUser in the pod's securityContext to a number other than 0, or remove "
        "runAsNonRoot. Show the pod:",
        command="kubectl -n {namespace} get {target} -o yaml",
        docs="pods.md#a-container-cannot-start",
    ),
    "PodNetworkFailed": Entry(
        summary="cannot set up its network",
        remedy="Run sudo edgekube status --local on node {node}. If it finds no fault, correct the pod "
        "setting that the message names. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-cannot-start",
    ),
    "RuntimeHandlerMissing": Entry(
        summary="needs an OCI runtime that its node does not have",
        remedy="Install the runtime on the node. With Docker, add it to daemon.json. Otherwise, list all of "
        "the node's handlers in this command on the node:",
        command="sudo edgekube config set runtime-handlers=HANDLER=PROGRAM",
        docs="pods.md#a-container-cannot-start",
    ),
    "StartFailed": Entry(
        summary="cannot start a container",
        remedy="Correct the setting that the message names. Show the pod's settings and events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-cannot-start",
    ),
    "CrashLoopBackOff": Entry(
        summary="keeps restarting",
        remedy="Fix the error at the end of the container's log, such as a wrong setting or an unreachable "
        "database. Read the log of the container's previous run, which failed:",
        command="kubectl -n {namespace} logs {target} -c {container} --previous",
        docs="pods.md#a-container-keeps-restarting",
        variants=_DURING_UPDATE,
    ),
    "ContainerCompletes": Entry(
        summary="keeps restarting because its command finishes",
        remedy="Keep the program in the foreground, or use a Job for a task that finishes. Read the log of "
        "the previous run:",
        command="kubectl -n {namespace} logs {target} -c {container} --previous",
        docs="pods.md#a-container-keeps-restarting",
        variants=_DURING_UPDATE,
    ),
    "ContainerRepeats": Entry(
        severity="Info",
        summary="repeats a task that succeeds",
        remedy="The delay between the runs grows to five minutes. For a fixed interval, use a CronJob.",
        docs="pods.md#a-container-keeps-restarting",
    ),
    "OOMKilled": Entry(
        summary="runs out of memory",
        remedy="Raise the container's memory limit, or reduce its memory use. Show its current limits:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-runs-out-of-memory",
    ),
    "NodeOutOfMemory": Entry(
        summary="is killed because its node runs out of memory",
        remedy="Give the pods on the node memory requests and limits, or move some of them. List the pods "
        "by memory use:",
        command="kubectl top pods -A --sort-by memory",
        docs="pods.md#a-container-runs-out-of-memory",
    ),
    "ProbeFailed": Entry(
        summary="fails a probe",
        remedy="Check the app, and the probe's port, path and timing. Show the pod's probes and events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-does-not-become-ready",
        variants=_DURING_UPDATE,
    ),
    "KilledByProbe": Entry(
        summary="is restarted because it fails a liveness or startup probe",
        remedy="Check the probe's port and path. If the app is slow, raise timeoutSeconds, or allow more "
        "time with a startupProbe. Show the pod's probes and events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-does-not-become-ready",
        variants=_DURING_UPDATE,
    ),
    "PostStartHookFailed": Entry(
        summary="is restarted because its postStart hook fails",
        remedy="Correct or remove the hook of container {container}. Show the pod's events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-container-keeps-restarting",
    ),
    "QuotaExceeded": Entry(
        summary="is blocked by a quota",
        remedy="Raise the quota, or lower the number of pods or their requests and limits. Show how much of "
        "the quota is used:",
        command="kubectl -n {namespace} describe resourcequotas",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "QuotaRequiresResources": Entry(
        summary="lacks requests or limits that a quota requires",
        remedy="Add the requests and limits that the message names to every container. Show the quota:",
        command="kubectl -n {namespace} describe resourcequotas",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "LimitRangeViolated": Entry(
        summary="has requests or limits outside the allowed range",
        remedy="Change the container's requests and limits, or change the LimitRange. Show the allowed "
        "range:",
        command="kubectl -n {namespace} describe limitranges",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "PodSecurityViolated": Entry(
        summary="violates the Pod Security level of its namespace",
        remedy="Change the settings that the message names, or lower the namespace's level. Show the level:",
        command="kubectl get namespace {namespace} --show-labels",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "ServiceAccountMissing": Entry(
        summary="needs a ServiceAccount that does not exist",
        remedy="Create the ServiceAccount, or correct serviceAccountName. List the existing accounts:",
        command="kubectl -n {namespace} get serviceaccounts",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "WebhookUnavailable": Entry(
        summary="is blocked by a webhook that does not respond",
        remedy="Start the webhook's pods, or delete its configuration if it was uninstalled. List the "
        "webhooks:",
        command="kubectl get validatingwebhookconfigurations,mutatingwebhookconfigurations",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "PolicyDenied": Entry(
        summary="is rejected by an admission policy",
        remedy="Change the pod template as the message requires, or ask the policy's owner for an "
        "exception. Show the details:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "FailedCreate": Entry(
        summary="cannot create its pods",
        remedy="Correct the pod template, or create the object that it refers to. Show the details:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-workload-has-no-pods",
    ),
    "NodeNotReady": Entry(
        summary="has pods on a node that is not ready",
        remedy="Fix the node's problem, unless the node is expected to be offline. Show the problem and its "
        "remedy:",
        command="edgekube status",
        docs="nodes.md#a-node-is-offline",
    ),
    "RolloutStalled": Entry(
        summary="has a stalled rollout",
        remedy="Correct the new pod template, or go back to the previous one. Show what the rollout is "
        "waiting for:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-rollout-is-stalled",
    ),
    "UpdateBlockedByPod": Entry(
        summary="cannot replace a pod that is not ready",
        remedy="A StatefulSet waits for this pod even after you have corrected the template. Delete the pod:",
        command="kubectl -n {namespace} delete {target}",
        docs="pods.md#a-rollout-is-stalled",
    ),
    "UpdateDownloading": Entry(
        severity="Info",
        summary="is waiting for the images of its update",
        remedy="Wait, or remove the cause that the message names. The old pod keeps running. Show its "
        "events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#an-image-cannot-be-pulled",
    ),
    "RolloutRolledBack": Entry(
        summary="was rolled back",
        remedy="Correct the change, or undo it. If you have removed the cause in another way, "
        "resume the rollout. Show the nodes on which the update has failed:",
        command="kubectl -n {namespace} describe stagedrollout {rollout}",
        docs="pods.md#a-staged-rollout-was-rolled-back-or-is-blocked",
    ),
    "RolloutBlocked": Entry(
        summary="has a blocked rollout",
        remedy="Remove the cause that the message names. Show the state of each node:",
        command="kubectl -n {namespace} describe stagedrollout {rollout}",
        docs="pods.md#a-staged-rollout-was-rolled-back-or-is-blocked",
        variants={
            "HostChange": Fix(
                "The node does not try again by itself. Start a change that replaces this one, or remove the "
                "cause and try again:",
                "kubectl -n {namespace} delete {target}",
            )
        },
    ),
    "InitContainerWaiting": Entry(
        summary="is waiting for an init container",
        remedy="Provide what the init container waits for, such as a database. Read its log:",
        command="kubectl -n {namespace} logs {target} -c {container}",
        docs="pods.md#a-pod-does-not-become-ready",
        variants=_DURING_UPDATE,
    ),
    "PodStarting": Entry(
        severity="Info",
        summary="is still starting",
        remedy="Wait until the pod has started. Show its progress:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-does-not-become-ready",
    ),
    "PodNotReady": Entry(
        summary="does not become ready",
        remedy="Check the pod's events for a step that does not finish, such as a mount or a postStart hook. "
        "Show what the pod is waiting for:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-does-not-become-ready",
    ),
    "PodStuckTerminating": Entry(
        summary="has a pod that does not terminate",
        remedy="Check for a disk or a file server that does not respond. If the pod remains, reboot its "
        "node:",
        command="edgekube node reboot {node}",
        docs="pods.md#a-pod-stays-terminating",
    ),
    "Failed": Entry(
        summary="has failed",
        remedy="Fix the error in the container's log. Then delete the workload, and create it again if it "
        "must still run. Read the log of the container that failed:",
        command="kubectl -n {namespace} logs {target} -c {container}",
        docs="pods.md#a-job-or-a-pod-has-failed",
    ),
    "CronJobFailing": Entry(
        summary="does not complete its runs",
        remedy="Find out why its Jobs fail or take too long. The next successful run ends the problem. Show "
        "its events:",
        command="kubectl -n {namespace} describe cronjob/{name}",
        docs="pods.md#a-job-or-a-pod-has-failed",
        variants={
            "Log": Fix(
                "Fix the error in the log. The next successful run ends the problem. Read the log:",
                "kubectl -n {namespace} logs {target} -c {container}",
            )
        },
    ),
    "DeadlineExceeded": Entry(
        summary="ran longer than its deadline",
        remedy="Raise activeDeadlineSeconds, or find out why the task is slow. Then create the workload "
        "again. Show its events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-job-or-a-pod-has-failed",
    ),
    "Evicted": Entry(
        summary="was evicted from its node",
        remedy="Raise the limit or free the resource that the message names, or correct the pod's requests. "
        "A pod without a controller must then be created again. Show the details:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-pod-was-evicted",
    ),
    "PodsKeepEnding": Entry(
        summary="loses its pods again and again",
        remedy="Remove the cause that the message names, such as a taint, a nodeName or a pod with a higher "
        "priority. Show the events:",
        command="kubectl -n {namespace} get events",
        docs="pods.md#a-pod-was-evicted",
    ),
    "SidecarKeepsRunning": Entry(
        severity="Warning",
        summary="cannot finish while one of its containers runs",
        remedy="If {container} is a sidecar, move it to initContainers with restartPolicy: Always. Then "
        "create the Job or the pod again.",
        docs="pods.md#a-job-does-not-finish",
    ),
    "RejectedByNode": Entry(
        summary="was rejected by its node",
        remedy="Correct the setting that the message names, or remove nodeName so that the scheduler "
        "selects a node. An unsafe sysctl must be in the node's --allowed-unsafe-sysctls. A pod without a "
        "controller must then be created again. Show the details:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-job-or-a-pod-has-failed",
    ),
    "Terminated": Entry(
        summary="has failed",
        remedy="Fix the cause that the message or the events name. Then delete the workload, and create it "
        "again if it must still run. Show its events:",
        command="kubectl -n {namespace} describe {target}",
        docs="pods.md#a-job-or-a-pod-has-failed",
    ),
}
