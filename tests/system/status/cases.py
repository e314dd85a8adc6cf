"""Lists the ways in which owners break a cluster, with the expected diagnosis and the remedy of each."""

from dataclasses import KW_ONLY, dataclass

from tests.support.e2e.harness import IMAGE
from tests.system.status.app import (
    SERVE,
    claim,
    deployment,
    deployment_with_volume,
    endpoints,
    ingress,
    job_spec,
    load_balancer,
    manifest,
    service,
    webhook,
)

REGISTRY = "localhost:5000"
"""An empty registry on the node."""
TLS_PORT = 5443
"""A port of the node at which the app responds only with TLS."""


@dataclass(frozen=True)
class OnNode:
    """A shell command that runs on the machine that is the server and the node."""

    command: str


Step = dict | str | OnNode
"""A manifest to apply, a shell command on the owner's laptop, or one on the node."""


@dataclass(frozen=True)
class Case:
    """One mistake or fault. Each case has its own namespace with the app of `app.py`.

    Attributes:
        name: The name of the case and of its namespace.
        reason: The reason that `status` must report.
        fault: The steps that cause the problem. The missing parts of the app are added after them.
        kind: The kind of the problem's subject.
        names: A text that the problem must contain, such as the name of the missing object.
        edit: The sed script that stands in for the editor, if the printed command is `kubectl edit`.
        fix: The steps that the remedy describes in words. They run after the printed command. If there
            are none, that command alone must fix the problem.
        is_exclusive: Whether the fault would disturb other cases.
        needs_request: Whether the fault shows only when a client uses the Ingress.
    """

    name: str
    reason: str
    _: KW_ONLY
    fault: tuple[Step, ...]
    kind: str = "Deployment"
    names: str = ""
    edit: str = ""
    fix: tuple[Step, ...] = ()
    is_exclusive: bool = False
    needs_request: bool = False
    severity: str = "Critical"


def wrong_template(name, reason, *, names="", **options):
    """Return a case whose remedy is to correct the Deployment."""
    return Case(name, reason, fault=(deployment(**options),), names=names, fix=(deployment(),))


USES_CLAIM = deployment_with_volume(persistentVolumeClaim={"claimName": "data"})
RECREATE_CLAIM = ("kubectl delete pvc data", claim())
WRONG_PROBE = {"httpGet": {"port": 81}, "periodSeconds": 5}
CREATE_POOL = (
    "kubectl -n kube-system delete configmap cloud-config --ignore-not-found; "
    "kubectl -n kube-system create configmap cloud-config --from-literal=pool.default={}"
)

IMAGES = (
    wrong_template("missing-tag", "ImageNotFound", image=f"{REGISTRY}/x509-certificate-exporter:9"),
    wrong_template("uppercase-image", "InvalidImageName", image="MyApp:1"),
    wrong_template("dead-registry", "RegistryUnreachable", image="127.0.0.1:5001/app:1", names="5001"),
    Case("never-pushed", "ImageNotPushed", fault=(deployment(image="localhost/new:1"),)),
    Case("never-pulled", "ImageNotImported", fault=(deployment(image="own:1", imagePullPolicy="Never"),)),
    Case(
        "other-tag-pushed", "ImageNotPushed", fault=("edgekube image push shop:1", deployment(image="shop:2"))
    ),
    Case(
        "pushed-elsewhere",
        "ImageInOtherNamespace",
        kind="Image",
        names="default",
        fault=("edgekube image push notes:1 -n default", deployment(image="notes:1")),
    ),
    Case(
        "other-architecture",
        "ImageWrongArchitecture",
        names="s390x",
        fault=("edgekube image push blog:1 --archive s390x.tar", deployment(image="blog:1")),
        fix=("edgekube image push blog:1",),
    ),
)

CONTAINERS = (
    wrong_template(
        "unsafe-sysctl",
        "RejectedByNode",
        names="--allowed-unsafe-sysctls",
        pod={"securityContext": {"sysctls": [{"name": "net.core.somaxconn", "value": "1024"}]}},
    ),
    Case(
        "windows-script",
        "ScriptHasWindowsLineEnds",
        names="run.sh",
        fault=(
            r"printf '#!/bin/sh\r\nsleep 999\r\n' > run.sh; kubectl create configmap web --from-file=run.sh",
            deployment(
                command=["/data/run.sh"],
                volumeMounts=[{"name": "data", "mountPath": "/data"}],
                pod={"volumes": [{"name": "data", "configMap": {"name": "web", "defaultMode": 0o755}}]},
            ),
        ),
        fix=(deployment(),),
    ),
    wrong_template("crash", "CrashLoopBackOff", script="echo boom; exit 7"),
    wrong_template(
        "root-owned-folder",
        "CrashLoopBackOff",
        names="Permission denied",
        script="touch /db",
        securityContext={"runAsUser": 1000},
    ),
    wrong_template("daemonizes", "ContainerCompletes", script="httpd -p 8080"),
    wrong_template(
        "memory-limit", "OOMKilled", script="exec tail /dev/zero", resources={"limits": {"memory": "16Mi"}}
    ),
    wrong_template(
        "small-empty-dir",
        "Evicted",
        names="1Mi",
        script=f"dd if=/dev/zero of=/cache/x bs=1M count=5; {SERVE}",
        volumeMounts=[{"name": "cache", "mountPath": "/cache"}],
        pod={"volumes": [{"name": "cache", "emptyDir": {"sizeLimit": "1Mi"}}]},
    ),
    wrong_template(
        "flapping-probe",
        "ProbeFailed",
        names="in a row",
        readinessProbe={
            "exec": {"command": ["sh", "-c", "mkdir /up || ! rm -r /up"]},
            "periodSeconds": 5,
            "failureThreshold": 1,
        },
    ),
    wrong_template("wrong-command", "CommandNotFound", command=["/missing"], names="/missing"),
    wrong_template("root-image", "RunsAsRoot", securityContext={"runAsNonRoot": True}),
    wrong_template("readiness-port", "ProbeFailed", readinessProbe=WRONG_PROBE, names="81"),
    wrong_template("liveness-port", "KilledByProbe", livenessProbe=WRONG_PROBE, names="81"),
    wrong_template(
        "failing-hook", "PostStartHookFailed", lifecycle={"postStart": {"exec": {"command": ["false"]}}}
    ),
    wrong_template(
        "endless-init",
        "InitContainerWaiting",
        pod={"initContainers": [{"name": "wait", "image": IMAGE, "command": ["sleep", "9999"]}]},
    ),
    Case(
        "missing-secret",
        "SecretMissing",
        names="timeout",
        fault=(deployment_with_volume(secret={"secretName": "timeout"}),),
        fix=("kubectl create secret generic timeout",),
    ),
    Case(
        "missing-config",
        "ConfigMapMissing",
        names="settings",
        fault=(deployment(envFrom=[{"configMapRef": {"name": "settings"}}]),),
        fix=("kubectl create configmap settings",),
    ),
    Case(
        "missing-key",
        "KeyMissing",
        names="password",
        fault=(
            "kubectl create secret generic db --from-literal=passwd=a",
            deployment(env=[{"name": "A", "valueFrom": {"secretKeyRef": {"name": "db", "key": "password"}}}]),
        ),
        fix=("kubectl patch secret db -p 'stringData: {password: a}'",),
    ),
    Case(
        "unplugged-stick",
        "DeviceDisconnected",
        names="/run/edgekube-node/ttyUSB9",
        fault=(
            deployment_with_volume(hostPath={"path": "/run/edgekube-node/ttyUSB9", "type": "CharDevice"}),
        ),
        fix=(OnNode("mknod /run/edgekube-node/ttyUSB9 c 1 3"),),
    ),
    Case(
        "unmounted-disk",
        "HostPathMissing",
        names="/run/edgekube-node/films",
        fault=(deployment_with_volume(hostPath={"path": "/run/edgekube-node/films", "type": "Directory"}),),
        fix=(OnNode("mkdir /run/edgekube-node/films"),),
    ),
    Case(
        "failed-job",
        "Failed",
        kind="Job",
        fault=(manifest("Job", "task", **job_spec("exit 2")),),
        fix=("kubectl delete job task",),
    ),
)

SCHEDULING = (
    wrong_template("cpu-without-unit", "RequestTooLarge", resources={"requests": {"cpu": "500"}}),
    wrong_template(
        "no-camera", "DeviceMissing", resources={"limits": {"edgekube.io/camera": "1"}}, names="camera"
    ),
    wrong_template("unknown-scheduler", "SchedulerMissing", pod={"schedulerName": "stork"}, names="stork"),
    wrong_template(
        "one-host-port", "HostPortInUse", replicas=2, ports=[{"containerPort": 8080, "hostPort": 18123}]
    ),
    Case(
        "missing-label",
        "NoMatchingNode",
        names="room",
        fault=(deployment(pod={"nodeSelector": {"room": "barn"}}),),
        fix=("kubectl label node edge1 room=barn",),
    ),
    Case("missing-claim", "ClaimMissing", names="data", fault=(USES_CLAIM,), fix=(claim(),)),
    Case(
        "longhorn",
        "StorageClassMissing",
        names="longhorn",
        fault=(claim(storageClassName="longhorn"), USES_CLAIM),
        fix=RECREATE_CLAIM,
    ),
    Case(
        "shared-volume",
        "AccessModeUnsupported",
        fault=(claim(accessModes=["ReadWriteMany"]), USES_CLAIM),
        fix=RECREATE_CLAIM,
    ),
    Case("cordoned", "NodesCordoned", fault=("kubectl cordon edge1",), is_exclusive=True),
    Case(
        "tainted",
        "UntoleratedTaint",
        names="Insufficient",
        fault=("kubectl taint node edge1 Insufficient=cpu:NoSchedule",),
        fix=("kubectl taint node edge1 Insufficient-",),
        is_exclusive=True,
    ),
)

ADMISSION = (
    Case(
        "quota",
        "QuotaExceeded",
        fault=(manifest("ResourceQuota", hard={"pods": "0"}),),
        fix=(manifest("ResourceQuota", hard={"pods": "2"}),),
    ),
    Case(
        "quota-without-limits",
        "QuotaRequiresResources",
        fault=(manifest("ResourceQuota", hard={"limits.memory": "1Gi"}),),
        fix=(deployment(resources={"limits": {"memory": "32Mi"}}),),
    ),
    Case(
        "limit-range",
        "LimitRangeViolated",
        fault=(
            manifest("LimitRange", limits=[{"type": "Container", "max": {"memory": "32Mi"}}]),
            deployment(resources={"limits": {"memory": "64Mi"}}),
        ),
        fix=(deployment(),),
    ),
    Case(
        "pod-security",
        "PodSecurityViolated",
        fault=("kubectl label namespace $NAMESPACE pod-security.kubernetes.io/enforce=restricted",),
        fix=("kubectl label namespace $NAMESPACE pod-security.kubernetes.io/enforce-",),
    ),
    Case(
        "missing-account",
        "ServiceAccountMissing",
        names="robot",
        fault=(deployment(pod={"serviceAccountName": "robot"}),),
        fix=("kubectl create serviceaccount robot",),
    ),
    Case(
        "leftover-webhook",
        "WebhookWithoutService",
        kind="ValidatingWebhookConfiguration",
        names="policy",
        fault=(webhook(),),
    ),
)

NETWORK = (
    Case(
        "release-prefix",
        "ServiceNameNotResolved",
        severity="Warning",
        names="shop-postgresql",
        fault=(
            f"kubectl run database --image={IMAGE} --command -- httpd -f -p 5432",
            service("shop-postgresql", port=5432, target=5432, selector={"run": "database"}),
            deployment(env=[{"name": "DB_HOST", "value": "postgresql"}]),
        ),
        edit="s/value: postgresql/value: shop-postgresql/",
    ),
    Case(
        "tls-only",
        "BackendFailing",
        kind="Ingress",
        names="uses HTTPS",
        fault=(deployment(f"exec nc -ll -p 8080 -e nc 10.50.0.2 {TLS_PORT}"),),
        fix=(service(ports=[{"port": 80, "targetPort": 8080, "appProtocol": "https"}]),),
        needs_request=True,
    ),
    Case(
        "dead-endpoint",
        "BackendFailing",
        kind="Ingress",
        names="10.50.0.2:5002",
        fault=(service(selector={}), endpoints("10.50.0.2", 5002)),
        fix=(service(),),
        needs_request=True,
    ),
    Case(
        "selector-typo",
        "ServiceSelectsNoPod",
        kind="Service",
        names="wbe",
        fault=(service(selector={"app": "wbe"}),),
    ),
    Case(
        "no-selector",
        "ServiceWithoutEndpoints",
        kind="Service",
        fault=(service(selector={}),),
        edit="s/^spec:/&\\n  selector: {app: web}/",
    ),
    Case("target-port", "ServiceTargetPortWrong", kind="Service", names="8080", fault=(service(target=80),)),
    Case(
        "dns-without-udp",
        "DnsWithoutUdp",
        kind="Service",
        fault=(service("dns", port=53),),
    ),
    Case(
        "target-port-name",
        "ServiceTargetPortWrong",
        kind="Service",
        names="www",
        fault=(service(target="www"), deployment(ports=[{"name": "http", "containerPort": 8080}])),
    ),
    Case(
        "loopback",
        "ServiceTargetOnLoopback",
        kind="Service",
        fault=(deployment(SERVE.replace("8080", "127.0.0.1:8080")),),
        fix=(deployment(),),
    ),
    Case(
        "hanging",
        "AppNotAccepting",
        names="8080/TCP",
        fault=(deployment(f"({SERVE}) & sleep 1; kill -STOP $!; wait"),),
        fix=(deployment(),),
        needs_request=True,
    ),
    Case(
        "deny-all",
        "ServiceBlockedByPolicy",
        kind="Service",
        fault=(service(type="NodePort"), manifest("NetworkPolicy", podSelector={})),
    ),
    Case(
        "broad-selector",
        "ServiceSelectsOtherPods",
        kind="Service",
        names="database",
        fault=(f"kubectl run database --image={IMAGE} --labels=app=web --command -- httpd -f -p 5432",),
        fix=("kubectl label pod database --overwrite app=database",),
    ),
    Case(
        "alias-typo",
        "ExternalNameWrong",
        kind="Service",
        names="did you mean web.",
        fault=("kubectl create service externalname old --external-name=wbe.$NAMESPACE.svc.cluster.local",),
        edit="s/wbe/web/",
    ),
    Case(
        "host-port",
        "HostPortClosed",
        names="8080",
        fault=(deployment(ports=[{"containerPort": 80, "hostPort": 18090}]),),
        edit="s/containerPort: 80$/containerPort: 8080/; s/maxUnavailable: .*/maxUnavailable: 1/",
    ),
    Case(
        "egress-without-dns",
        "PolicyBlocksDns",
        kind="NetworkPolicy",
        fault=(
            manifest(
                "NetworkPolicy", podSelector={}, policyTypes=["Egress"], egress=[{"ports": [{"port": 443}]}]
            ),
        ),
    ),
    Case(
        "missing-backend",
        "BadBackend",
        kind="Ingress",
        names="wbe",
        fault=(ingress(backend="wbe"),),
        edit="s/name: wbe/name: web/",
    ),
    Case(
        "backend-port",
        "BadBackend",
        kind="Ingress",
        names="8080",
        fault=(ingress(port=8080),),
        edit="s/number: 8080/number: 80/",
    ),
    Case(
        "nginx-class",
        "IngressClassNotServed",
        kind="Ingress",
        names="nginx",
        fault=(ingress(ingressClassName="nginx"),),
    ),
    Case(
        "middleware",
        "BadAnnotation",
        kind="Ingress",
        names="middlewares",
        fault=(ingress(annotations={"traefik.ingress.kubernetes.io/router.middlewares": "auth@file"}),),
    ),
    Case(
        "regex-path", "BadPath", kind="Ingress", fault=(ingress(path="/(.*)"),), edit="s|path: /.*|path: /|"
    ),
    Case(
        "missing-certificate",
        "BadSecret",
        kind="Ingress",
        names="certificate",
        fault=(ingress(tls=[{"hosts": ["$NAMESPACE.home.arpa"], "secretName": "certificate"}]),),
    ),
    Case(
        "port-of-node",
        "PortShadowed",
        kind="Node",
        names="18084",
        fault=(OnNode("busybox nc -ll -p 18084 -e true >/dev/null 2>&1 &"), load_balancer(18084)),
        fix=(load_balancer(18085),),
    ),
    Case(
        "ssh-port",
        "LoadBalancerPending",
        kind="Service",
        names="22",
        fault=(load_balancer(22),),
        edit="s/port: 22$/port: 12222/",
    ),
    Case(
        "metallb-class",
        "LoadBalancerPending",
        kind="Service",
        names="metallb",
        fault=(load_balancer(18081, loadBalancerClass="metallb"),),
        fix=("kubectl delete service public --ignore-not-found", load_balancer(18081)),
    ),
    Case(
        "malformed-pool",
        "BadCloudConfig",
        kind="ConfigMap",
        fault=(CREATE_POOL.format("10.50.0.200-209"), load_balancer(18082)),
        edit="s/-209$/-10.50.0.209/",
        is_exclusive=True,
    ),
    Case(
        "new-router",
        "PoolOutsideSubnet",
        kind="Service",
        names="192.168.7",
        fault=(CREATE_POOL.format("192.168.7.200-192.168.7.209"), load_balancer(18083)),
        edit="s/192.168.7/10.50.0/g",
        is_exclusive=True,
    ),
)

OPERATIONS = (
    Case(
        "missing-role",
        "PermissionMissing",
        names="configmaps",
        fault=(
            deployment(),
            "kubectl rollout status deployment/web",
            # The image has no suitable client, so the laptop sends the requests with the pod's token.
            (
                "token=$(kubectl exec deploy/web -- "
                "cat /var/run/secrets/kubernetes.io/serviceaccount/token); "
                "server=$(kubectl config view -o 'jsonpath={.clusters[0].cluster.server}'); "
                "for _ in $(seq 50); do "
                """curl -fk --noproxy '*' -H "Authorization: Bearer $token" """
                "$server/api/v1/namespaces/$NAMESPACE/configmaps && break; sleep 4; "
                "done >/dev/null 2>&1 &"
            ),
        ),
        fix=("kubectl create rolebinding web --clusterrole=view --serviceaccount=$NAMESPACE:default",),
    ),
    Case(
        "deleted-secret",
        "ReferenceMissing",
        severity="Warning",
        names="login",
        fault=(
            "kubectl create secret generic login",
            deployment(envFrom=[{"secretRef": {"name": "login"}}]),
            "kubectl rollout status deployment/web; kubectl delete secret login",
        ),
        fix=("kubectl create secret generic login",),
    ),
    Case(
        "autoscaler",
        "AutoscalerFailing",
        kind="HorizontalPodAutoscaler",
        fault=(
            manifest(
                "HorizontalPodAutoscaler",
                scaleTargetRef={"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"},
                maxReplicas=2,
            ),
        ),
    ),
    Case(
        "finalizer",
        "DeletionStuck",
        kind="ConfigMap",
        names="example.com/gone",
        fault=(
            "kubectl create configmap old",
            "kubectl patch configmap old -p 'metadata: {finalizers: [example.com/gone]}'",
            "kubectl delete configmap old --wait=false",
        ),
    ),
    Case(
        "annotation-typo",
        "AnnotationIgnored",
        kind="Service",
        names="edgekube.io/address-pool",
        fault=(service(annotations={"edgekube.io/adress-pool": "default"}),),
        edit="/adress-pool: /d",
    ),
    Case(
        "blocked-cron-job",
        "CronJobNotRunning",
        kind="CronJob",
        names="quota",
        fault=(
            manifest("ResourceQuota", hard={"count/jobs.batch": "0"}),
            manifest("CronJob", "task", schedule="* * * * *", jobTemplate={"spec": job_spec("true")}),
        ),
        fix=("kubectl delete quota web",),
    ),
    Case(
        "interrupted-helm",
        "HelmReleasePending",
        kind="HelmRelease",
        fault=(
            "kubectl create secret generic sh.helm.release.v1.web.v1",
            "kubectl label secret --all owner=helm name=web version=1 status=pending-install",
        ),
    ),
    Case(
        "dead-broker",
        "MqttFailing",
        kind="MqttConnection",
        fault=("edgekube mqtt add mqtt://127.0.0.1:1998 --name home || true",),
    ),
    Case(
        "broken-manifest",
        "ManifestNotApplied",
        kind="Manifest",
        names="app.yaml",
        fault=(OnNode("mkdir -p $DATA/server/manifests; echo '{broken' > $DATA/server/manifests/app.yaml"),),
    ),
    Case(
        "full-log-disk",
        "DiskFull",
        kind="Node",
        names="/var/log",
        fault=(
            OnNode("mount -t tmpfs -o size=4M tmpfs /var/log/pods && fallocate -l 4M /var/log/pods/large"),
        ),
        fix=(OnNode("rm /var/log/pods/large"),),
        is_exclusive=True,
    ),
)

CASES = (*OPERATIONS, *NETWORK, *CONTAINERS, *IMAGES, *ADMISSION, *SCHEDULING)
