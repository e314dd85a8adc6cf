"""Tests how objects are normalized against the built-in schemas, and the schemas' patch metadata."""

import copy
import tracemalloc
from base64 import b64encode
from functools import cache

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from edgekube.api.patch.strategic import strategic_patch
from edgekube.api.resource import Resource
from edgekube.api.schema import Schemas
from edgekube.api.scheme import BUILT_IN

DEPLOYMENT = "io.k8s.api.apps.v1.Deployment"
# In Kubernetes, a separate API server provides the metrics API, so its schemas are defined elsewhere.
RESOURCES = [resource for resource in BUILT_IN if resource.group not in {"metrics.k8s.io", "edgekube.io"}]


@pytest.fixture(scope="module")
def schemas() -> Schemas:
    return Schemas.load()


def deployment(**container):
    return {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "labels": {"app": "web"}, "creationTimestamp": None},
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "web", "image": "localhost/web:1", **container}]},
            },
        },
    }


def container_of(result):
    return result.tree["spec"]["template"]["spec"]["containers"][0]


def test_every_built_in_resource_has_a_schema_definition(schemas):
    for resource in RESOURCES:
        name = schemas.definition_of(resource.api_version, resource.kind)
        assert name is not None
        assert schemas.definition(name)["type"] == "object"
    assert schemas.definition_of("example.org/v1", "Foo") is None
    assert (
        schemas.definition_of("apps/v1", "DeleteOptions")
        == "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions"
    )


def test_schema_normalization_leaves_an_already_normalized_object_unchanged(schemas):
    tree = deployment()
    del tree["metadata"]["creationTimestamp"]
    before = copy.deepcopy(tree)
    result = schemas.normalize(DEPLOYMENT, tree)
    assert result.tree == before
    assert tree == before
    assert (result.unknown, result.causes) == ((), ())


def test_schema_normalization_drops_nulls_and_makes_quantities_canonical(schemas):
    tree = deployment(
        env=None,
        command=["a", None],
        resources={"limits": {"cpu": 0.5, "memory": "1024Mi"}, "requests": {"cpu": "1000m", "memory": None}},
    )
    result = schemas.normalize(DEPLOYMENT, tree)
    assert result.causes == ()
    assert "creationTimestamp" not in result.tree["metadata"]
    container = container_of(result)
    assert "env" not in container
    assert container["command"] == ["a", ""]
    assert container["resources"] == {
        "limits": {"cpu": "500m", "memory": "1Gi"},
        "requests": {"cpu": "1", "memory": "0"},
    }


def test_schema_normalization_drops_zero_values_like_go_omitempty(schemas):
    """Go omits these values when it encodes.

    If they were kept, two clients would disagree about one object.
    """
    tree = deployment(
        args=[],
        tty=False,
        securityContext={},
        env=[{"name": "A", "value": ""}],
        ports=[{"containerPort": 80, "hostPort": 0}],
        livenessProbe={"grpc": {"port": 1, "service": ""}, "periodSeconds": 0},
    )
    tree["spec"] |= {"replicas": 0, "paused": False, "minReadySeconds": 0}
    tree["metadata"] |= {"annotations": {}, "namespace": "", "labels": {"a": ""}}
    tree["spec"]["template"]["spec"] |= {
        "hostNetwork": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": 0,
    }
    result = schemas.normalize(DEPLOYMENT, tree)
    assert container_of(result) == {
        "name": "web",
        "image": "localhost/web:1",
        "securityContext": {},
        "env": [{"name": "A"}],
        "ports": [{"containerPort": 80}],
        "livenessProbe": {"grpc": {"port": 1, "service": ""}},
    }
    assert result.tree["metadata"] == {"name": "web", "labels": {"a": ""}}
    assert result.tree["spec"].keys() == {"replicas", "selector", "template"}
    pod = result.tree["spec"]["template"]["spec"]
    assert (pod["enableServiceLinks"], pod["terminationGracePeriodSeconds"]) == (False, 0)
    assert "hostNetwork" not in pod
    claim = {"metadata": {"name": "a"}, "spec": {"storageClassName": "", "accessModes": []}}
    assert schemas.normalize("io.k8s.api.core.v1.PersistentVolumeClaim", claim).tree["spec"] == {
        "storageClassName": ""
    }


def test_schema_normalization_reports_and_removes_unknown_fields(schemas):
    tree = deployment(bar=1, livenessProbe={"httpGet": {"port": 80, "pathh": None}})
    tree["spec"]["foo"] = {"deep": 1}
    tree["metadata"]["annotations"] = {"free": "form"}
    result = schemas.normalize(DEPLOYMENT, tree)
    assert set(result.unknown) == {
        "spec.foo",
        "spec.template.spec.containers[0].bar",
        "spec.template.spec.containers[0].livenessProbe.httpGet.pathh",
    }
    assert "foo" not in result.tree["spec"]
    assert "bar" not in container_of(result)


@pytest.mark.parametrize(
    ("path", "value", "field", "message"),
    [
        (
            ("spec", "replicas"),
            "2",
            "spec.replicas",
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32",
        ),
        (
            ("spec", "replicas"),
            True,
            "spec.replicas",
            "json: cannot unmarshal bool into Go struct field DeploymentSpec.spec.replicas of type int32",
        ),
        (
            ("spec", "replicas"),
            2**31,
            "spec.replicas",
            (
                "json: cannot unmarshal number 2147483648 into Go struct field "
                "DeploymentSpec.spec.replicas of type int32"
            ),
        ),
        (
            ("spec", "replicas"),
            1.5,
            "spec.replicas",
            (
                "json: cannot unmarshal number 1.5 into Go struct field "
                "DeploymentSpec.spec.replicas of type int32"
            ),
        ),
        (
            ("metadata", "labels", "app"),
            1,
            "metadata.labels[app]",
            "json: cannot unmarshal number into Go struct field ObjectMeta.metadata.labels of type string",
        ),
        (
            ("spec", "template", "spec", "containers"),
            {},
            "spec.template.spec.containers",
            (
                "json: cannot unmarshal object into Go struct field "
                "PodSpec.spec.template.spec.containers of type []v1.Container"
            ),
        ),
        (
            ("spec", "template", "spec", "containers", 0),
            "x",
            "spec.template.spec.containers[0]",
            (
                "json: cannot unmarshal string into Go struct field "
                "Container.spec.template.spec.containers of type v1.Container"
            ),
        ),
        (
            ("spec", "template", "spec", "containers", 0, "ports"),
            [{"containerPort": "80"}],
            "spec.template.spec.containers[0].ports[0].containerPort",
            (
                "json: cannot unmarshal string into Go struct field "
                "ContainerPort.spec.template.spec.containers.ports.containerPort of type int32"
            ),
        ),
        (
            ("spec", "template", "spec", "containers", 0, "resources"),
            {"limits": {"cpu": "1x"}},
            "spec.template.spec.containers[0].resources.limits[cpu]",
            "unable to parse quantity's suffix",
        ),
        (
            ("metadata", "creationTimestamp"),
            "yesterday",
            "metadata.creationTimestamp",
            'parsing time "yesterday" as "2006-01-02T15:04:05Z07:00": cannot parse "yesterday"',
        ),
    ],
)
def test_schema_normalization_reports_values_of_the_wrong_type_as_malformed(
    schemas, path, value, field, message
):
    tree = deployment()
    at = tree
    for step in path[:-1]:
        at = at[step]
    at[path[-1]] = value
    result = schemas.normalize(DEPLOYMENT, tree)
    (cause,) = result.malformed
    assert (cause.reason, cause.field, cause.message) == ("FieldValueTypeInvalid", field, message)
    assert result.missing == ()


def test_missing_required_fields_are_reported_and_set_to_zero_values(schemas):
    tree = deployment()
    del tree["spec"]["selector"]
    del tree["spec"]["template"]["spec"]["containers"][0]["name"]
    tree["spec"]["template"]["spec"]["initContainers"] = [None]
    result = schemas.normalize(DEPLOYMENT, tree)
    assert {(c.reason, c.field, c.message) for c in result.missing} == {
        ("FieldValueRequired", "spec.selector", "Required value"),
        ("FieldValueRequired", "spec.template.spec.containers[0].name", "Required value"),
        ("FieldValueRequired", "spec.template.spec.initContainers[0].name", "Required value"),
    }
    assert result.malformed == ()
    assert container_of(result)["name"] == ""
    assert result.tree["spec"]["selector"] == {}


def test_missing_required_status_fields_get_zero_values_without_an_error(schemas):
    pod = {
        "metadata": {"name": "a"},
        "spec": {"containers": []},
        "status": {"containerStatuses": [{"name": "a", "ready": True}]},
    }
    result = schemas.normalize("io.k8s.api.core.v1.Pod", pod)
    assert result.causes == ()
    assert result.tree["status"]["containerStatuses"][0]["restartCount"] == 0


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ("2024-01-02T03:04:05Z", "2024-01-02T03:04:05Z"),
        ("2024-01-02T03:04:05.999Z", "2024-01-02T03:04:05Z"),
        ("2024-01-02T03:04:05+01:00", "2024-01-02T02:04:05Z"),
    ],
)
def test_schema_normalization_converts_timestamps_to_whole_seconds_in_utc(schemas, given, expected):
    result = schemas.normalize("io.k8s.api.core.v1.Namespace", {"metadata": {"creationTimestamp": given}})
    assert result.tree["metadata"]["creationTimestamp"] == expected


@pytest.mark.parametrize("given", ["2024-13-02T03:04:05Z", "2024-01-02", "0001-01-01T00:00:00+23:00", 5, ""])
def test_schema_normalization_reports_an_invalid_timestamp_as_malformed(schemas, given):
    result = schemas.normalize("io.k8s.api.core.v1.Namespace", {"metadata": {"creationTimestamp": given}})
    assert len(result.malformed) == 1


def test_schema_normalization_formats_micro_time_with_six_decimal_places(schemas):
    lease = {"metadata": {"name": "a"}, "spec": {"renewTime": "2024-01-02T04:04:05.000000+01:00"}}
    result = schemas.normalize("io.k8s.api.coordination.v1.Lease", lease)
    assert result.tree["spec"]["renewTime"] == "2024-01-02T03:04:05.000000Z"


def test_schema_normalization_requires_valid_base64_in_byte_fields(schemas):
    secret = "io.k8s.api.core.v1.Secret"
    assert schemas.normalize(secret, {"data": {"a": "aGk=", "b": "", "c": "aG\nk="}}).tree["data"] == {
        "a": "aGk=",
        "b": "",
        "c": "aGk=",
    }
    (cause,) = schemas.normalize(secret, {"data": {"a": "aGk=!"}}).malformed
    assert (cause.field, cause.message) == ("data[a]", "illegal base64 data at input byte 4")


def test_int_or_string_field_accepts_integers_and_strings_but_not_floats(schemas):
    service = "io.k8s.api.core.v1.Service"
    tree = {"spec": {"ports": [{"port": 1, "targetPort": "http"}, {"port": 2, "targetPort": 3}]}}
    assert schemas.normalize(service, tree).tree == tree
    tree["spec"]["ports"][0]["targetPort"] = 1.5
    assert schemas.normalize(service, tree).malformed[0].field == "spec.ports[0].targetPort"


def test_schema_normalization_reports_a_top_level_array_as_malformed(schemas):
    (cause,) = schemas.normalize(DEPLOYMENT, []).malformed
    assert cause.message == "json: cannot unmarshal array into Go value of type v1.Deployment"


def test_schema_normalization_leaves_free_form_fields_unchanged(schemas):
    revision = {"data": {"a": None, "b": [{"c": 1}]}, "revision": 1}
    assert schemas.normalize("io.k8s.api.apps.v1.ControllerRevision", revision).tree == revision


def test_schema_normalization_reports_excessive_nesting_as_malformed(schemas):
    tree: dict = {}
    for _ in range(2000):
        tree = {"not": tree}
    crd = {"spec": {"versions": [{"schema": {"openAPIV3Schema": tree}}]}}
    result = schemas.normalize(
        "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinition", crd
    )
    assert result.malformed[-1].message == "json: exceeded max depth"


def test_schemas_provide_patch_strategies_and_merge_keys(schemas):
    spec = schemas.patch_meta(DEPLOYMENT).field("spec").lookup
    pod = spec.field("template").lookup.field("spec").lookup
    containers = pod.field("containers")
    assert (containers.strategies, containers.merge_key) == (("merge",), "name")
    assert containers.lookup.field("ports").merge_key == "containerPort"
    assert containers.lookup.field("nothing") is None
    assert pod.field("volumes").strategies == ("merge", "retainKeys")
    assert spec.field("strategy").strategies == ("retainKeys",)
    assert spec.field("replicas").lookup is None
    meta = schemas.patch_meta(DEPLOYMENT).field("metadata").lookup
    assert (meta.field("finalizers").strategies, meta.field("finalizers").merge_key) == (("merge",), "")
    assert meta.field("labels").lookup is None


def test_strategic_merge_patch_uses_the_merge_keys_from_the_schema(schemas):
    tree = deployment(env=[{"name": "A", "value": "1"}], ports=[{"containerPort": 80}])
    patch = {
        "spec": {
            "template": {
                "spec": {
                    "containers": [
                        {"name": "side", "image": "localhost/s:1"},
                        {"name": "web", "env": [{"name": "B", "value": "2"}]},
                    ],
                    "tolerations": [{"operator": "Exists"}],
                }
            }
        }
    }
    patched = strategic_patch(tree, patch, schemas.patch_meta(DEPLOYMENT))
    by_name = {one["name"]: one for one in patched["spec"]["template"]["spec"]["containers"]}
    assert by_name.keys() == {"web", "side"}
    assert by_name["web"]["image"] == "localhost/web:1"
    assert {variable["name"] for variable in by_name["web"]["env"]} == {"A", "B"}


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 2**33) | st.floats() | st.text(max_size=6),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=6), inner, max_size=3),
    max_leaves=6,
)


def trees(schemas, spec, depth):
    """Return a Hypothesis strategy for values that mostly conform to a property's schema."""
    if ref := spec.get("$ref"):
        if "Quantity" in ref:
            return st.sampled_from(["1", "0.5", "1024Mi", 3, 2.5])
        if ref.endswith("MicroTime"):
            return st.just("2024-01-02T03:04:05.123456+02:00")
        if ref.endswith("Time"):
            return st.sampled_from(["2024-01-02T03:04:05Z", "2024-01-02T03:04:05.123456+02:00"])
        if ref.endswith("IntOrString"):
            return st.sampled_from(["http", 80])
        return structs(schemas, ref, depth - 1)
    kind = spec.get("type")
    if kind == "array":
        return st.lists(trees(schemas, spec["items"], depth), max_size=2)
    if kind == "object":
        return st.dictionaries(
            st.text("abc", min_size=1),
            trees(schemas, spec.get("additionalProperties", {"type": "string"}), depth),
            max_size=2,
        )
    if spec.get("format") == "byte":
        return st.binary(max_size=5).map(lambda b: b64encode(b).decode())
    return {
        "integer": st.integers(0, 9),
        "boolean": st.booleans(),
        "number": st.floats(0, 1),
        "string": st.sampled_from(["", "a", "TCP"]),
    }[kind]


@cache
def structs(schemas, name, depth):
    definition = schemas.definition(name)
    required = definition.get("required", ())
    specs = definition.get("properties", {})
    if depth <= 0:
        specs = {k: v for k, v in specs.items() if k in required}

    # Building a strategy takes longer than drawing from it, so the strategies are cached.
    @cache
    def value(key):
        return trees(schemas, specs[key], depth)

    optional = [k for k in specs if k not in required]
    choice = st.lists(st.sampled_from(optional), max_size=4, unique=True) if optional else st.just([])

    @st.composite
    def build(draw):
        chosen = draw(choice)
        return {key: draw(value(key)) for key in [*chosen, *(k for k in specs if k in required)]}

    return build()


@pytest.mark.fuzz
@pytest.mark.parametrize("resource", RESOURCES, ids=lambda resource: resource.kind)
def test_normalizing_an_object_that_matches_its_schema_is_idempotent_and_gives_a_decodable_result(
    schemas, resource: Resource
):
    name = schemas.definition_of(resource.api_version, resource.kind)

    @settings(max_examples=10 if settings().derandomize else 100)
    @given(structs(schemas, name, 4))
    def check(tree):
        once = schemas.normalize(name, {**tree, "apiVersion": resource.api_version, "kind": resource.kind})
        assert once.malformed == ()
        # Only fields that the schema marks as optional but validation requires may be missing. This includes
        # the spec of a LimitRange.
        assert {cause.field.rpartition(".")[2] for cause in once.missing} <= {
            "containers",
            "limits",
            "resource",
        }
        assert once.unknown == ()
        assert schemas.normalize(name, once.tree).tree == once.tree
        msgspec.convert(once.tree, resource.type)

    check()


@given(JSON)
def test_schema_normalization_reports_errors_instead_of_crashing_on_arbitrary_json(tree):
    result = Schemas.load().normalize(
        DEPLOYMENT, {"apiVersion": "v1", "spec": {"template": tree, "selector": tree}}
    )
    assert {c.field for c in result.causes} >= {"spec.template.spec.containers"} or result.malformed


def test_empty_object_of_every_kind_decodes_after_zero_values_are_filled_in(schemas):
    for resource in RESOURCES:
        name = schemas.definition_of(resource.api_version, resource.kind)
        msgspec.convert(
            schemas.normalize(
                name, {"spec": {}, "status": {}} if "spec" in schemas.definition(name)["properties"] else {}
            ).tree,
            resource.type,
        )


def test_required_schema_field_may_be_omitted_if_its_go_zero_value_is_valid(schemas):
    """Go accepts the zero value of these fields, and validation does not check them further."""
    header = {"httpGet": {"port": 80, "httpHeaders": [{"name": "Host"}]}}
    found = schemas.normalize(DEPLOYMENT, deployment(livenessProbe=header))
    assert found.missing == ()
    assert container_of(found)["livenessProbe"]["httpGet"]["httpHeaders"] == [{"name": "Host", "value": ""}]
    version = {"name": "v1", "served": True}
    name = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.CustomResourceDefinitionVersion"
    assert schemas.normalize(name, version).tree == {"name": "v1", "served": True, "storage": False}


@pytest.mark.parametrize(
    ("end", "offset"), [("", None), ("!", 0), ("A===", 0), ("AA=", 0), ("AA==!", 4), ("AAA==", 4)]
)
def test_offset_of_invalid_base64_is_found_without_using_much_memory(schemas, end, offset):
    length = 400_000
    schemas.normalize("io.k8s.api.core.v1.Secret", {"data": {"a": ""}})
    secret = {"data": {"a": "A" * length + end}}
    tracemalloc.start()
    try:
        found = schemas.normalize("io.k8s.api.core.v1.Secret", secret)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    expected = [] if offset is None else [f"illegal base64 data at input byte {length + offset}"]
    assert [cause.message for cause in found.malformed] == expected
    assert peak_bytes < 5 * length
