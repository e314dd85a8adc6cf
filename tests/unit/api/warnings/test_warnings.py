"""Tests the warnings for objects that are valid but questionable. The messages match those of Kubernetes."""

import msgspec
import pytest
import yaml

from edgekube.api import names, warnings
from edgekube.api.scheme import Scheme
from edgekube.api.warnings.pods import MAX_COMPARED, ports


def create_warnings(text, name="a"):
    tree = yaml.safe_load(text)
    tree.setdefault("metadata", {}).setdefault("name", name)
    return list(warnings.created(resource_of(tree), tree))


def resource_of(tree):
    return next(
        resource
        for resource in Scheme()
        if (resource.api_version, resource.kind) == (tree["apiVersion"], tree["kind"])
    )


POD = """
apiVersion: v1
kind: Pod
spec: {{containers: [{{name: c, image: x{}}}]{}}}
"""
CONTAINER_CASES = [
    ("", ""),
    (
        ", env: [{name: A, value: a}, {name: A, value: b}]",
        'spec.containers[0].env[1]: hides previous definition of "A", which may be dropped when using apply',
    ),
    (", env: [{name: A, value: a}, {name: A, value: '$(A)b'}]", ""),
    (
        ", ports: [{containerPort: 80}, {containerPort: 80, protocol: TCP}]",
        "spec.containers[0].ports[1]: duplicate port definition with spec.containers[0].ports[0]",
    ),
    (
        ", ports: [{containerPort: 80, hostPort: 1}, {containerPort: 80}]",
        "spec.containers[0].ports[1]: overlapping port definition with spec.containers[0].ports[0]",
    ),
    (
        ", ports: [{containerPort: 80, hostPort: 1}, {containerPort: 80, hostPort: 1, hostIP: 10.0.0.1}]",
        "spec.containers[0].ports[1]: dangerously ambiguous port definition with spec.containers[0].ports[0]",
    ),
    (", ports: [{containerPort: 80}, {containerPort: 80, protocol: UDP}]", ""),
    (
        ", resources: {limits: {memory: 100m, cpu: 100m}}",
        (
            "spec.containers[0].resources.limits[memory]: fractional byte value "
            '"100m" is invalid, must be an integer'
        ),
    ),
    (", resources: {limits: {memory: 1.5Gi}}", ""),
]
POD_SPEC_CASES = [
    (
        "nodeSelector: {beta.kubernetes.io/os: linux}",
        'spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use "kubernetes.io/os" instead',
    ),
    ("hostAliases: [{ip: 10.0.0.1}, {ip: 10.0.0.1}]", 'spec.hostAliases[1].ip: duplicate ip "10.0.0.1"'),
    (
        "terminationGracePeriodSeconds: -1",
        (
            "spec.terminationGracePeriodSeconds: must be >= 0; negative values "
            "are invalid and will be treated as 1"
        ),
    ),
    ("imagePullSecrets: [{}]", 'spec.imagePullSecrets[0].name: invalid empty name ""'),
    (
        "topologySpreadConstraints: [{topologyKey: a}]",
        "spec.topologySpreadConstraints[0].labelSelector: a null labelSelector results in matching no pod",
    ),
    (
        "dnsConfig: {nameservers: ['FD00::1']}",
        (
            'spec.dnsConfig.nameservers[0]: IPv6 address "FD00::1" should be in '
            'RFC 5952 canonical format ("fd00::1")'
        ),
    ),
    (
        "volumes: [{name: v, glusterfs: {}}]",
        "spec.volumes[0].glusterfs: deprecated in v1.25, non-functional in v1.26+",
    ),
    (
        "volumes: [{name: v, configMap: {name: m, items: [{path: a/}, {path: a/b}, {path: ab}]}}]",
        'volume "v" (ConfigMap "m"): overlapping paths: "a/b" with "a"',
    ),
    (
        (
            "volumes: [{name: v, projected: {sources: [{secret: {name: s, items: [{path: "
            "t}]}}, {serviceAccountToken: {path: t}}]}}]"
        ),
        'volume "v" (Projected): overlapping paths: "t" (ServiceAccountToken) with "t" (Secret "s")',
    ),
]


@pytest.mark.parametrize(
    ("container_fields", "spec_fields", "expected"),
    [
        *((container_fields, "", expected) for container_fields, expected in CONTAINER_CASES),
        *(("", f", {spec_fields}", expected) for spec_fields, expected in POD_SPEC_CASES),
    ],
)
def test_valid_but_discouraged_pod_fields_produce_the_same_warnings_as_kubernetes(
    container_fields, spec_fields, expected
):
    assert create_warnings(POD.format(container_fields, spec_fields)) == ([expected] if expected else [])


def test_warning_for_a_pod_template_includes_the_full_field_path():
    text = """
    apiVersion: batch/v1
    kind: CronJob
    spec: {jobTemplate: {spec: {template: {spec: {imagePullSecrets: [{name: ""}], containers: []}}}}}
    """
    found = create_warnings(text, "a.b")
    assert found == [
        (
            "metadata.name: this is used in Pod names and hostnames, which can "
            "result in surprising behavior; a DNS label "
            "is recommended: [must not contain dots]"
        ),
        'spec.jobTemplate.spec.template.spec.imagePullSecrets[0].name: invalid empty name ""',
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            (
                "{apiVersion: v1, kind: Service, spec: {clusterIP: None, clusterIPs: "
                "[None], sessionAffinity: ClientIP}}"
            ),
            "spec.SessionAffinity is ignored for headless services",
        ),
        (
            "{apiVersion: v1, kind: Service, spec: {clusterIP: 'fd00::0:1', clusterIPs: ['fd00::0:1']}}",
            'spec.clusterIPs[0]: IPv6 address "fd00::0:1" should be in RFC 5952 canonical format ("fd00::1")',
        ),
        (
            (
                "{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: "
                "{annotations: {kubernetes.io/ingress.class: a}}}"
            ),
            (
                'annotation "kubernetes.io/ingress.class" is deprecated, please '
                "use 'spec.ingressClassName' instead"
            ),
        ),
        (
            "{apiVersion: v1, kind: PersistentVolumeClaim, spec: {resources: {requests: {storage: 1500m}}}}",
            'spec.resources.requests[storage]: fractional byte value "1500m" is invalid, must be an integer',
        ),
        (
            "{apiVersion: apps/v1, kind: StatefulSet, spec: {template: {}, revisionHistoryLimit: -1}}",
            (
                "spec.revisionHistoryLimit: a negative value retains all historical "
                "revisions; a value >= 0 is recommended"
            ),
        ),
        (
            "{apiVersion: v1, kind: Node, spec: {externalID: x}}",
            "spec.externalID: this field is deprecated, and is unused by Kubernetes",
        ),
    ],
)
def test_valid_but_discouraged_fields_of_non_pod_kinds_produce_the_same_warnings_as_kubernetes(
    text, expected
):
    assert create_warnings(text) == [expected]


def test_object_update_returns_api_warnings_only_when_the_spec_changes():
    old = yaml.safe_load(
        "{apiVersion: v1, kind: Service, metadata: {name: a}, spec: {externalName: x, type: ClusterIP}}"
    )
    new = msgspec.json.decode(msgspec.json.encode(old))
    new["metadata"]["labels"] = {"a": "b"}
    assert list(warnings.updated(resource_of(old), new, old)) == []
    new["spec"]["selector"] = {"a": "b"}
    assert list(warnings.updated(resource_of(old), new, old)) == [
        'spec.externalName is ignored when spec.type is not "ExternalName"'
    ]


@pytest.mark.parametrize(
    ("rule", "text", "expected"),
    [
        (names.ip_address, "10.0.0.1", []),
        (names.ip_address, "FD00::0:1", []),
        (names.ip_address, "010.0.0.1", ["must not have leading 0s"]),
        (names.ip_address, "::ffff:10.0.0.1", ["must not be an IPv4-mapped IPv6 address"]),
        (names.cidr, "10.0.0.0/8", []),
        (names.cidr, "fd00::/8", []),
        (names.cidr, "10.0.0.1/32", []),
        (names.cidr, "10.0.0.1/8", ["must not have bits set beyond the prefix length"]),
        (names.cidr, "10.0.0.0/08", ["must not have leading 0s in IP or prefix length"]),
        (names.cidr, "::ffff:10.0.0.0/104", ["must not have an IPv4-mapped IPv6 address"]),
        (names.cidr, "10.0.0.0", ["must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"]),
        (
            names.cidr,
            "10.0.0.0/255.0.0.0",
            ["must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"],
        ),
    ],
)
def test_ambiguous_ip_addresses_and_cidrs_are_rejected(rule, text, expected):
    assert rule(text) == expected


def test_duplicate_port_warnings_are_bounded_for_a_pod_with_many_containers():
    containers = [({"ports": [{"containerPort": 80}]}, f"spec.containers[{n}]") for n in range(1000)]
    assert len(list(ports(containers))) < MAX_COMPARED * 1000


@pytest.mark.parametrize(
    ("manifest", "path"),
    [
        (
            "{apiVersion: apps/v1, kind: StatefulSet, spec: {volumeClaimTemplates: [CLAIM]}}",
            "spec.volumeClaimTemplates[0]",
        ),
        (
            "{apiVersion: v1, kind: Pod, spec: {volumes: [{ephemeral: {volumeClaimTemplate: CLAIM}}]}}",
            "spec.volumes[0].ephemeral.volumeClaimTemplate",
        ),
    ],
)
def test_claim_template_whose_data_source_will_be_dropped_causes_a_warning(manifest, path):
    def with_source(field):
        source = "{apiGroup: volsync.backube, kind: ReplicationDestination, name: a}"
        return create_warnings(manifest.replace("CLAIM", f"{{spec: {{{field}: {source}}}}}"))

    (warning,) = with_source("dataSource")
    assert warning.startswith(f"{path}.spec.dataSource: ignored")
    assert with_source("dataSourceRef") == []


@pytest.mark.parametrize(
    ("source", "field", "path"),
    [
        ("emptyDir: {medium: Memory, FIELD}", "mode: 0", "emptyDir.mode"),
        ("secret: {secretName: a, FIELD}", "defaultUser: 0", "secret.defaultUser"),
        ("configMap: {items: [{key: a, path: a, FIELD}]}", "user: 1", "configMap.items[0].user"),
        ("downwardAPI: {items: [{path: a, FIELD}]}", "user: 1", "downwardAPI.items[0].user"),
        ("projected: {sources: [], FIELD}", "defaultUser: 1", "projected.defaultUser"),
        (
            "projected: {sources: [{serviceAccountToken: {path: a, FIELD}}]}",
            "user: 1",
            "projected.sources[0].serviceAccountToken.user",
        ),
        (
            "projected: {sources: [{secret: {items: [{key: a, path: a, FIELD}]}}]}",
            "user: 1",
            "projected.sources[0].secret.items[0].user",
        ),
    ],
)
def test_alpha_field_of_a_volume_causes_a_warning(source, field, path):
    manifest = POD.format("", f", volumes: [{{name: v, {source}}}]")
    (warning,) = create_warnings(manifest.replace("FIELD", field))
    assert warning.startswith(f"spec.volumes[0].{path}: ignored")
    assert create_warnings(manifest.replace("FIELD", "")) == []


def test_bind_mount_options_cause_a_warning():
    manifest = POD.format(", volumeMounts: [{name: v, mountPath: /v, bindMountOptions: [OPTIONS]}]", "")
    (warning,) = create_warnings(manifest.replace("OPTIONS", "noexec"))
    assert warning.startswith("spec.containers[0].volumeMounts[0].bindMountOptions: ignored")
    assert create_warnings(manifest.replace("OPTIONS", "")) == []


VOLUME = "{{apiVersion: v1, kind: PersistentVolume, metadata: {{annotations: {{{}}}}}, spec: {{{}}}}}"


@pytest.mark.parametrize(
    ("spec", "ignored"),
    [
        ("local: {path: /a}, mountOptions: [ro, 'noexec,umask=077', noatime]", "umask=077, noatime"),
        ("hostPath: {path: /a}, mountOptions: [noatime]", "noatime"),
        ("local: {path: /a}, volumeMode: Block, mountOptions: [ro]", "ro"),
        ("local: {path: /a}, mountOptions: [defaults, rw, nodev]", ""),
        ("nfs: {server: a, path: /a}, mountOptions: [noatime]", ""),
    ],
)
def test_mount_options_without_effect_cause_a_warning(spec, ignored):
    found = [each.partition(". ")[0] for each in create_warnings(VOLUME.format("", spec))]
    expected = f"spec.mountOptions: these options have no effect on this volume: {ignored}"
    assert found == ([expected] if ignored else [])


def test_group_annotation_of_a_volume_causes_a_warning():
    (warning,) = create_warnings(VOLUME.format("pv.beta.kubernetes.io/gid: '5'", ""))
    assert "supplementalGroups" in warning
    assert create_warnings(VOLUME.format("", "")) == []
