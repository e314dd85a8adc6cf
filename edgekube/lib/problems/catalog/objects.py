"""Problems of Services, Ingresses and other objects."""

from edgekube.lib.problems.entry import Entry, Fix

_EDIT = "kubectl -n {namespace} edit {kind}/{name}"
_EDIT_POLICY = "kubectl -n {namespace} edit networkpolicy/{policy}"
_DESCRIBE = "kubectl -n {namespace} describe {kind}/{name}"
_PATCH = "kubectl -n {namespace} patch {kind}/{name} --type=json -p {patch}"
_REMOVE_ANNOTATION = "kubectl -n {namespace} annotate {kind}/{name} {annotation}-"
_NEW_SECRET = "kubectl -n {namespace} create secret tls {secret} --cert=tls.crt --key=tls.key"  # noqa: S105
_REMOVE_FINALIZERS = """patch {resource}/{name} --type=merge -p '{"metadata":{"finalizers":null}}'"""
_FINALIZER_REMEDY = "Start the program that owns the finalizer. If you have uninstalled it, skip its cleanup:"
_ANNOTATION_REMEDY = "Correct or remove it:"
_CONDITION_REMEDY = "Fix the cause in the message. Show the object's conditions and events:"
EDIT_POOLS = "kubectl -n kube-system edit configmap/cloud-config"

_SERVICE = "network.md#a-service-does-not-respond"
_POOL = "network.md#a-load-balancer-address-does-not-respond"
_BALANCER = "network.md#a-load-balancer-stays-pending"
_INGRESS = "network.md#an-ingress-does-not-work"
_NO_EFFECT = "server.md#an-object-has-no-effect"
_HELM_ROLLBACK = "helm -n {namespace} rollback {name} {revision}"
_END_JOB = Fix(
    "Read the Job's log, and set activeDeadlineSeconds to the time that a run may take. If the Job hangs, "
    "delete it:",
    "kubectl -n {namespace} delete job {job}",
)

ENTRIES = {
    "ServiceSelectsNoPod": Entry(
        summary="selects no pod",
        remedy="Correct its selector or its namespace, or delete it. List the labels of all pods:",
        command="kubectl get pods -A --show-labels",
        docs=_SERVICE,
        variants={"NearMiss": Fix("If the Service is meant for {workload}, select its pods:", _PATCH)},
    ),
    "ServiceWithoutEndpoints": Entry(
        summary="has no endpoints",
        remedy="For a backend outside the cluster, create an EndpointSlice. Otherwise, add spec.selector:",
        command=_EDIT,
        docs=_SERVICE,
        variants={"PortName": Fix("Use the same port name in the Service and its endpoints:", _EDIT)},
    ),
    "ServiceTargetPortWrong": Entry(
        summary="leads to a closed port",
        remedy="If this is the right pod and it has started, set targetPort to the port of its app:",
        command=_EDIT,
        docs=_SERVICE,
        variants={
            "Known": Fix("Use the port and the protocol on which the app listens:", _PATCH),
            "NoSocket": Fix(
                "The app has stopped or is still starting. Add a liveness probe, and read the log:",
                "kubectl -n {namespace} logs {pod}",
            ),
        },
    ),
    "DnsWithoutUdp": Entry(
        summary="offers DNS only over TCP",
        remedy="Add the port for UDP to your manifest. Run this patch too, because kubectl may merge the "
        "two ports:",
        command=_PATCH,
        docs=_SERVICE,
        variants={"Recreate": Fix("Create it again with a second port that has `protocol: UDP`.")},
    ),
    "ServiceTargetOnLoopback": Entry(
        summary="leads to an app that accepts only local connections",
        remedy="Set the listen address in the app's own configuration to 0.0.0.0.",
        docs=_SERVICE,
    ),
    "ServiceFamilyWrong": Entry(
        summary="has only IPv6, which its app does not accept",
        remedy="Set the listen address in the app's own configuration to [::].",
        docs=_SERVICE,
    ),
    "ServiceNotOnNode": Entry(
        severity="Warning",
        summary="uses a Service that its node cannot reach",
        remedy="Run a pod of the Service on that node, or set its internalTrafficPolicy to Cluster.",
        docs=_SERVICE,
    ),
    "ServiceBlockedByPolicy": Entry(
        summary="is blocked by a NetworkPolicy",
        remedy="Add an ingress rule for the pod's port, with an ipBlock for your clients:",
        command=_EDIT_POLICY,
        docs=_SERVICE,
        variants={
            "NoRule": Fix(
                "Add a rule with an ipBlock for your clients. To open this port on all pods of the policy "
                "to all clients instead, run:",
                "kubectl -n {namespace} patch networkpolicy/{policy} --type=json -p {patch}",
            )
        },
    ),
    "ServiceSelectsOtherPods": Entry(
        summary="also selects pods that do not serve its port",
        remedy="Add a label to the selector that only the right pods have:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "ServiceSelectsSeveralApps": Entry(
        severity="Warning",
        summary="selects different apps",
        remedy="Add a label to the selector that only the right pods have:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "ServicePortClosed": Entry(
        severity="Warning",
        summary="has an additional port that is closed",
        remedy="Correct its targetPort, or remove the port:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "AppNotAccepting": Entry(
        summary="does not accept connections",
        remedy="If the app is still starting, wait, and add a readinessProbe that sends a request. "
        "If it hangs, add a livenessProbe, and restart it:",
        command="kubectl -n {namespace} delete pod {pod}",
        docs=_SERVICE,
    ),
    "HostPortClosed": Entry(
        summary="has a hostPort that leads to a closed port",
        remedy="Make the app listen on 0.0.0.0, and set containerPort to its port:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "DeclaredPortClosed": Entry(
        severity="Warning",
        summary="does not listen on its port",
        remedy="Set the port in the app's own configuration, or correct containerPort:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "ExternalNameWrong": Entry(
        summary="is an alias of a missing Service",
        remedy="Correct externalName:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "PodNameNotResolved": Entry(
        severity="Warning",
        summary="has pods without DNS names",
        remedy="Create a headless Service of that name, or recreate the workload with the right name.",
        docs=_SERVICE,
    ),
    "ServiceNameNotResolved": Entry(
        severity="Warning",
        summary="uses a name that it cannot resolve",
        remedy="Correct the name or dnsPolicy:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "ServicePortMissing": Entry(
        severity="Warning",
        summary="uses a port that a Service does not have",
        remedy="Use the Service's port (not its targetPort):",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "PolicyBlocksClient": Entry(
        severity="Warning",
        summary="blocks a client of a Service",
        remedy="If the client needs the Service, add a rule for the other pod and that port:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "TlsHostDiffers": Entry(
        severity="Warning",
        summary="has different hosts for its rules and for TLS",
        remedy="Use the same host in both places:",
        command=_EDIT,
        docs=_INGRESS,
    ),
    "DnsSettingsIgnored": Entry(
        severity="Warning",
        summary="has no effect",
        remedy="Move its forwarding rules to the ConfigMap edgekube-dns. Then delete it:",
        command="kubectl -n {namespace} delete {kind}/{name}",
        docs="network.md#dns-does-not-work-in-pods",
    ),
    "SelectorMatchesNothing": Entry(
        severity="Warning",
        summary="has a selector that matches nothing",
        remedy="Correct or remove the selector:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "SourceRangesExcludeLan": Entry(
        severity="Warning",
        summary="does not admit the LAN",
        remedy="If your clients are in that network, correct the CIDRs:",
        command=_EDIT,
        docs=_SERVICE,
    ),
    "ServiceMayBeBlocked": Entry(
        severity="Warning",
        summary="may be blocked by a NetworkPolicy",
        remedy="Check that a rule names your clients and the pod's port (not the Service's port):",
        command=_EDIT_POLICY,
        docs=_SERVICE,
    ),
    "PolicyOmitsDns": Entry(
        severity="Warning",
        summary="allows some networks, but not DNS",
        remedy="If the app connects to host names, allow the cluster DNS:",
        command=_PATCH,
        docs=_SERVICE,
    ),
    "PolicyBlocksDns": Entry(
        summary="blocks DNS",
        remedy="Allow connections to the cluster DNS:",
        command=_PATCH,
        docs="network.md#dns-does-not-work-in-pods",
    ),
    "LoadBalancerPending": Entry(
        summary="gets no load balancer address",
        remedy="Add a free address to a pool, or change the Service's port, pool or loadBalancerIP:",
        command=_EDIT,
        docs=_BALANCER,
        variants={
            "Class": Fix("Install that load balancer, or recreate the Service without loadBalancerClass."),
            "Disabled": Fix(
                "Install or repair your own load balancer, or remove servicelb from the setting `disable`."
            ),
            "ExternalCloud": Fix("Read the log of your provider's cloud controller, or install it."),
            "Unserved": Fix(
                "Check that not all nodes are excluded:",
                "kubectl get nodes -l node.kubernetes.io/exclude-from-external-load-balancers",
            ),
        },
    ),
    "LoadBalancerSettingIgnored": Entry(
        severity="Warning",
        summary="has a setting that the built-in load balancer ignores",
        remedy="If the app needs it, install the load balancer that supports it. Otherwise, remove it:",
        command=_EDIT,
        docs=_BALANCER,
    ),
    "PoolOutsideSubnet": Entry(
        summary="has a load balancer address outside the LAN",
        remedy="Connect a node to the pool's subnet, or move the pool to free addresses of a node's subnet:",
        command=EDIT_POOLS,
        docs=_POOL,
    ),
    "PoolNotAnnounced": Entry(
        summary="has a load balancer address that no node announces",
        remedy=(
            "Make a node in the pool's subnet Ready. With externalTrafficPolicy Local, also run a pod of the "
            "Service there. List the nodes and their exclusion from load balancers:"
        ),
        command="kubectl get nodes -L node.kubernetes.io/exclude-from-external-load-balancers",
        docs=_POOL,
    ),
    "PortTaken": Entry(
        summary="needs a port that the built-in ingress uses",
        remedy="Use an Ingress or an address pool instead, or change the port:",
        command=_EDIT,
        docs=_INGRESS,
    ),
    "BadCloudConfig": Entry(
        summary="has an invalid address pool or zone",
        remedy="Write each pool like `pool.default: 192.168.1.240-192.168.1.250`:",
        command=EDIT_POOLS,
        docs=_BALANCER,
    ),
    "IngressClassNotServed": Entry(
        summary="has a class that no controller serves",
        remedy="Install that ingress controller, or use the built-in one:",
        command="kubectl -n {namespace} patch {kind}/{name} --type=merge -p {patch}",
        docs=_INGRESS,
        variants={"Disabled": Fix("Install a controller, or remove traefik from the setting `disable`.")},
    ),
    "NotServed": Entry(
        summary="is not served",
        remedy="The server must be a node, with HAProxy and with free ports 80 and 443. Show the events:",
        command=_DESCRIBE,
        docs=_INGRESS,
        variants={"All": Fix("The server must be a node, with HAProxy and with free ports 80 and 443.")},
    ),
    "BadBackend": Entry(
        summary="has a backend that cannot be used",
        remedy="Name a Service of the namespace {namespace} and its port (not its targetPort):",
        command=_EDIT,
        docs=_INGRESS,
    ),
    "BackendFailing": Entry(
        summary="cannot forward requests to a backend",
        remedy="Start the backend, or correct its address. If it uses another protocol, set appProtocol on "
        "the Service's port to http, https or grpc. List the endpoints:",
        command="kubectl -n {namespace} get endpointslices",
        docs=_INGRESS,
    ),
    "BadAnnotation": Entry(
        summary="rejects all requests because of an annotation",
        remedy="If the annotation restricts access, protect the app in another way. Then remove it:",
        command=_REMOVE_ANNOTATION,
        docs=_INGRESS,
    ),
    "UnsupportedAnnotation": Entry(
        severity="Warning",
        summary="has an annotation that the built-in ingress ignores",
        remedy="If the app needs it, install the controller that it was written for. Otherwise, remove it:",
        command=_REMOVE_ANNOTATION,
        docs=_INGRESS,
    ),
    "BadPath": Entry(
        summary="has an unsupported path", remedy="Use a plain prefix:", command=_EDIT, docs=_INGRESS
    ),
    "PathTaken": Entry(
        summary="has a path that is in use", remedy="Use another host or path:", command=_EDIT, docs=_INGRESS
    ),
    "HostTaken": Entry(
        summary="has a host that is in use", remedy="Use another host:", command=_EDIT, docs=_INGRESS
    ),
    "BadSecret": Entry(
        summary="has no TLS certificate",
        remedy="Correct secretName, or create the Secret from your certificate and key:",
        command=_NEW_SECRET,
        docs=_INGRESS,
    ),
    "BadCertificate": Entry(
        summary="has a TLS certificate that clients reject",
        remedy="Get a valid certificate for the hosts, and store it with its key:",
        command=f"{_NEW_SECRET} --dry-run=client -o yaml | kubectl -n {{namespace}} apply -f -",
        docs=_INGRESS,
    ),
    "ClaimWithoutVolume": Entry(
        summary="has no volume",
        remedy="Provide the volume, or recreate the claim with a class that works. List the classes:",
        command="kubectl get storageclasses",
        docs="pods.md#a-volume-claim-stays-pending",
    ),
    "StorageClassInvalid": Entry(
        summary="has a setting that its volumes do not follow",
        remedy="Correct its manifest and apply it with `kubectl replace --force`, which keeps the volumes.",
        docs=_NO_EFFECT,
    ),
    "StillOutOfService": Entry(
        is_external=True,
        summary="is online, but is marked as out of service",
        remedy="Remove the taint:",
        command="kubectl taint node {name} node.kubernetes.io/out-of-service-",
        docs="volumes.md#a-volume-does-not-fail-over",
    ),
    "WaitingForCloud": Entry(
        is_external=True,
        summary="is waiting for the cloud controller",
        remedy="Check that the vendor's cloud controller manager runs, and read its log. Find its pod:",
        command="kubectl get pods -n kube-system -o wide",
        docs="nodes.md#a-node-is-waiting-for-the-cloud-controller",
    ),
    "ExternalCloudNotSet": Entry(
        is_external=True,
        summary="uses a vendor's cloud controller, but the server is not set up for one",
        remedy="Run `sudo edgekube config set cloud=external` on every server. Load balancers without a "
        "class then belong to that controller.",
        docs="nodes.md#a-node-is-waiting-for-the-cloud-controller",
    ),
    "VolumeNotReclaimed": Entry(
        summary="cannot be reclaimed",
        remedy="Save or delete its data yourself. Then delete the object:",
        command="kubectl delete {kind}/{name}",
        docs=_NO_EFFECT,
    ),
    "AutoscalerFailing": Entry(
        summary="cannot scale its workload",
        remedy="Correct scaleTargetRef, which names {target}, or the metrics:",
        command=_EDIT,
        docs=_NO_EFFECT,
        variants={
            "Resources": Fix(
                "Each container needs a request for the measured resource. For example, run:",
                "kubectl -n {namespace} set resources {target} --requests=cpu=100m,memory=64Mi",
            )
        },
    ),
    "DrainBlocked": Entry(
        summary="blocks the drain of a node",
        remedy="Add a replica, uncordon the node, or let the budget allow one unavailable pod:",
        command=_EDIT,
        docs=_NO_EFFECT,
    ),
    "CronJobNotRunning": Entry(
        summary="has missed a run",
        remedy="Fix the cause in the message. If there is none, raise or remove startingDeadlineSeconds:",
        command=_EDIT,
        docs=_NO_EFFECT,
        variants={"Blocked": _END_JOB},
    ),
    "JobNotFinishing": Entry(
        severity="Warning",
        summary="has a run that does not finish",
        remedy=_END_JOB.remedy,
        command=_END_JOB.command,
        docs="pods.md#a-job-does-not-finish",
    ),
    "HelmReleasePending": Entry(
        summary="has an unfinished operation that blocks upgrades",
        remedy="If Helm is no longer running, return to the last deployed revision:",
        command=_HELM_ROLLBACK,
        docs=_NO_EFFECT,
        variants={
            "NeverDeployed": Fix(
                "If Helm is no longer running, delete the record of this revision before you try again:",
                "kubectl -n {namespace} delete secret {secret}",
            )
        },
    ),
    "HelmReleaseFailed": Entry(
        summary="has failed",
        remedy="Fix the error that helm history shows and upgrade again, or roll back:",
        command=_HELM_ROLLBACK,
        docs=_NO_EFFECT,
        variants={
            "NeverDeployed": Fix(
                "Fix the error, and run helm upgrade --install. Show the error:",
                "helm -n {namespace} history {name}",
            )
        },
    ),
    "AutoscalerLimited": Entry(
        severity="Warning",
        summary="cannot set the number of pods that it needs",
        remedy="Raise the requests of the pods, or raise maxReplicas:",
        command=_EDIT,
        docs=_NO_EFFECT,
        variants={"Duplicate": Fix("Put all metrics into one autoscaler, and delete the other one.")},
    ),
    "WaveSelectsNoNode": Entry(
        summary="has a wave that selects no node",
        remedy="Correct the selector, or label a node. List the labels:",
        command="kubectl get nodes --show-labels",
        docs=_NO_EFFECT,
    ),
    "RolloutPaused": Entry(
        severity="Warning",
        summary="has a paused rollout",
        remedy="Continue the rollout:",
        command="edgekube rollout resume {kind}/{name} -n {namespace}",
        variants={
            "Strategy": Fix(
                "Use RollingUpdate without a partition, or delete the old pods if you use OnDelete:", _EDIT
            )
        },
        docs=_NO_EFFECT,
    ),
    "UpdateNotApplied": Entry(
        summary="cannot be updated on a node",
        remedy="Fix the cause in the message, or undo the change. Show the events:",
        command=_DESCRIBE,
        docs=_NO_EFFECT,
    ),
    "JoinRequestWaiting": Entry(
        severity="Warning",
        summary="has a board that waits for approval",
        remedy="If the board is yours, pass its code to `edgekube node approve`. List the waiting boards:",
        command="edgekube node list",
        docs="nodes.md#a-node-does-not-join",
    ),
    "AnnotationIgnored": Entry(
        summary="has an annotation or a label that has no effect",
        remedy=_ANNOTATION_REMEDY,
        command=_EDIT,
        docs=_NO_EFFECT,
        variants={"ClusterScoped": Fix(_ANNOTATION_REMEDY, "kubectl edit {kind}/{name}")},
    ),
    "AddOnMissing": Entry(
        summary="has no controller",
        remedy="Install the add-on, or replace its objects, for example with Ingresses. List them:",
        command="kubectl get {resource} -A",
        docs=_NO_EFFECT,
    ),
    "ObjectNotReady": Entry(
        summary="is not ready",
        remedy=_CONDITION_REMEDY,
        command="kubectl -n {namespace} describe {resource}/{name}",
        docs=_NO_EFFECT,
        variants={
            "ClusterScoped": Fix(_CONDITION_REMEDY, "kubectl describe {resource}/{name}"),
            "APIService": Fix(
                "Start its add-on. If you have uninstalled that, run:", "kubectl delete {kind}/{name}"
            ),
        },
    ),
    "WebhookWithoutService": Entry(
        summary="rejects requests because its webhook does not run",
        remedy="Start its add-on. If you have uninstalled that, run:",
        command="kubectl delete {kind}/{name}",
        docs=_NO_EFFECT,
    ),
    "ConversionFailing": Entry(
        summary="has objects that cannot be read, because its conversion webhook fails",
        remedy="Repair the add-on that owns it. Deleting it would delete all its objects. Show the webhook:",
        command="kubectl get crd {name} -o custom-columns=WEBHOOK:.spec.conversion.webhook.clientConfig",
        docs=_NO_EFFECT,
    ),
    "NamespaceFull": Entry(
        severity="Warning",
        summary="has reached the size limit for its objects",
        remedy="Delete the objects that it does not need, or raise the limit:",
        command="kubectl annotate --overwrite namespace {namespace} edgekube.io/max-stored-bytes={size}",
        docs="server.md#a-request-is-forbidden",
    ),
    "DeletionStuck": Entry(
        summary="cannot be deleted",
        remedy=_FINALIZER_REMEDY,
        command=f"kubectl -n {{namespace}} {_REMOVE_FINALIZERS}",
        docs="server.md#an-object-cannot-be-deleted",
        variants={
            "ClusterScoped": Fix(_FINALIZER_REMEDY, f"kubectl {_REMOVE_FINALIZERS}"),
            "Namespace": Fix("Its conditions name the cause:", "kubectl describe {kind}/{name}"),
            "PersistentVolume": Fix("It is deleted together with its claim. Save any data that you need."),
            "PersistentVolumeClaim": Fix(
                "It is deleted when no pod uses it, so save any data that you need now. Show those pods:",
                _DESCRIBE,
            ),
        },
    ),
}
