"""Generates mutations of the valid objects from the OpenAPI schemas that kube-apiserver publishes.

Each field that an object has, or could have, is removed or gets a series of values. A field gets the whole
series where it first occurs, and a random sample where it occurs again.
"""

import re
from collections import defaultdict

from tests.support.mutated_requests import SUBRESOURCE_KINDS, Request, edited, valid_objects

STRINGS = ("", "x", "Bad Value!", "a" * 64, "a" * 254)
RARE_STRINGS = (
    "Up",
    "1a",
    "a-",
    "a.b",
    "a_b",
    "a/b",
    "a/b/c",
    "a%b",
    "..",
    "../a",
    "..a",
    "/",
    "/a",
    "*",
    " ",
)
LONG_STRINGS = ("a" * 129, "a" * 1025, "a" * 33000)
INTEGERS = (-1, 0, 1, 2, 101, 256, 65536, 2**31 - 1, 2**33)
ADDRESSES = ("127.0.0.1", "0.0.0.0", "169.254.0.1", "224.0.0.1", "010.0.0.1", "2001:db8::2", "2001:DB8::2")
CIDRS = ("10.0.0.1/8", "10.0.0.0/33", "0.0.0.0/0", "2001:db8::/64", "::ffff:10.0.0.0/104")
BY_TYPE = {
    "Quantity": ("-1", "0", "1m", "1.5", "3", "1Ti", "x"),
    "IntOrString": (-1, 0, 1, 65536, "", "http", "1", "0%", "00%", "50%", "101%", "Bad Value!"),
    "Time": ("2023-01-01T00:00:00Z", "x"),
    "MicroTime": ("2023-01-01T00:00:00.000000Z", "2023-01-01T00:00:00Z"),
    "RawExtension": ({}, {"x": "y"}, "x", [1]),
    "JSON": ({}, {"x": "y"}, "x", 1),
    "JSONSchemaPropsOrBool": (True, False, {}, {"type": "string"}),
    "JSONSchemaPropsOrArray": ({}, {"type": "string"}, [{"type": "string"}]),
    "JSONSchemaPropsOrStringArray": (["x"],),
    "FieldsV1": ({},),
    "boolean": (True, False),
    "number": (-1, 0, 1.5),
    "byte": ("", "eA==", "!"),
}
EXPRESSIONS = (
    "true",
    "1",
    "'a'",
    "1 +",
    "unknown",
    "params.a",
    "authorizer.path('/') == null",
    "true ||\nfalse",
)
BY_FIELD = {
    "apiVersion": ("v1", "apps/v1", "apps/", "/v1"),
    "expression": EXPRESSIONS,
    "fieldPath": ("spec.nodeName", "spec.host", "metadata.labels", "metadata.annotations['A/b']", ".x"),
    "jsonPath": (".", ".spec", ".metadata.name", ".spec[", ".spec['room']"),
    "kind": ("Event", "User", "ServiceAccount", "ClusterRole", "PersistentVolumeClaim"),
    "message": ("a\nb",),
    "messageExpression": EXPRESSIONS,
    "operator": ("In", "Exists", "Equal", "Gt"),
    "pattern": ("(", "^a+$"),
    "restartPolicy": ("Always", "Never", "OnFailure"),
    "rule": (*EXPRESSIONS, "self == oldSelf"),
    "schedule": ("@daily", "@every 1h", "* * * *", "60 * * * *", "TZ=UTC * * * * *", "*/0 * * * *"),
    "scope": ("Cluster", "Namespaced"),
    "status": ("True", "False", "Unknown"),
    "url": ("http://a", "https://a?b", "https://a@b", "https://a:b", "https://a b", "https:///a"),
    "valueExpression": EXPRESSIONS,
    "x-kubernetes-list-type": ("atomic", "set", "map"),
    "x-kubernetes-map-type": ("atomic", "granular"),
}
"""Meaningful values of the string fields for which the schema lists none."""
JSON_TYPES = ("object", "array", "string", "integer", "null")
KEYS = ("", "x", "Bad Key!", "..", "a/b/c", "a" * 254, "example.com/x", "kubernetes.io/x")
RESOURCES = (
    "memory",
    "storage",
    "pods",
    "hugepages-2Mi",
    "requests.cpu",
    "ephemeral-storage",
    "requests.a.b/x",
)
LIST_LENGTHS = (5, 33, 101)
DEBUGGER = {"name": "debug", "image": "debug:1", "volumeMounts": [{"name": "host", "mountPath": "/host"}]}
SUBRESOURCES = (
    ("Pod/plain", "resize", ["spec", "containers"], None),
    ("Pod/mounts", "ephemeralcontainers", ["spec", "ephemeralContainers"], [DEBUGGER]),
    ("Namespace/shop", "finalize", ["spec"], None),
    ("CertificateSigningRequest/client", "approval", ["status"], None),
)
"""The subject, the stage, the path that is mutated, and the value that is first written to that path."""


def single_mutations(client, rng):
    """Return requests that each change one field.

    Args:
        client: A client of kube-apiserver.
    """
    objects = valid_objects()
    mutator = _Mutator(rng)
    for version in dict.fromkeys(tree["apiVersion"] for tree in objects.values()):
        prefix = "api" if version == "v1" else "apis"
        mutator.add_schemas(client.send("GET", f"/openapi/v3/{prefix}/{version}").tree())
    requests = []
    for subject, tree in objects.items():
        is_stored = "name" in tree["metadata"] and tree["kind"] not in SUBRESOURCE_KINDS
        stages = ["create", *(["update"] if is_stored else [])]
        for stage in stages + (["first status", "status"] if "status" in tree else []):
            edits = mutator.edits(
                tree, is_thorough=stage in ("create", "first status"), status="status" in stage
            )
            requests += [Request(subject, stage, [edit]) for edit in edits]
    for subject, stage, path, value in SUBRESOURCES:
        first = [] if value is None else [(path, value)]
        tree = objects[subject] if value is None else edited(objects[subject], path, value)
        edits = mutator.edits(tree, is_thorough=True, status=path == ["status"])
        requests += [
            Request(subject, stage, [*first, edit]) for edit in edits if edit[0][: len(path)] == path
        ]
    return requests


def combinations(accepted, rng, count):
    """Combine mutations that are valid on their own, to find the rules that relate fields to each other."""
    groups = defaultdict(list)
    for request in accepted:
        groups[request.subject, request.stage].append(request)
    requests = []
    for first in rng.choices(accepted, k=count):
        others = rng.choices(groups[first.subject, first.stage], k=3)
        requests.append(first._replace(edits=[edit for each in (first, *others) for edit in each.edits]))
    return requests


class _Mutator:
    def __init__(self, rng):
        self._rng = rng
        self._schemas = {}
        self._kinds = {}
        self._seen = set()
        self._strings = []
        self._is_thorough = False

    def add_schemas(self, document):
        self._schemas |= document["components"]["schemas"]
        for name, schema in document["components"]["schemas"].items():
            for each in schema.get("x-kubernetes-group-version-kind", ()):
                self._kinds[f"{each['group']}/{each['version']}".lstrip("/"), each["kind"]] = name

    def edits(self, tree, *, is_thorough, status):
        """Yield the edits of either the status or the rest of an object."""
        self._is_thorough = is_thorough
        self._strings = sorted(set(_strings_in(tree)))
        name = self._kinds[tree["apiVersion"], tree["kind"]]
        for field, schema in self._schemas[name]["properties"].items():
            if field not in ("apiVersion", "kind") and (field == "status") == status:
                yield from self._field(schema, tree.get(field), [field], (name, field))

    def _field(self, schema, value, path, owner):
        """Yield the edits of one value, which is None if the object lacks it.

        Args:
            owner: The name of the schema that has the field, and the name of the field.
        """
        name, schema = self._resolve(schema)
        key = (owner, path[-2:-1], value is None, self._is_thorough)
        if path == ["metadata", "name"]:
            key = (key, self._strings)
        is_new = repr(key) not in self._seen
        self._seen.add(repr(key))
        if value is not None and (is_new or not self._is_thorough or self._rng.random() < 0.5):
            yield path, None
        short = name.rpartition(".")[2]
        if short in BY_TYPE or schema.get("type") not in ("object", "array"):
            values = self._scalars(short, schema, value, owner, is_new)
            yield from ((path, each) for each in values if each != value or value is None)
        elif value is None:
            samples = self._samples(name, schema)
            if is_new:
                yield from ((path, each) for each in samples)
            elif self._rng.random() < 0.4:
                yield path, self._rng.choice(samples)
        elif schema["type"] == "array":
            yield from self._list(schema["items"], value, path, owner, is_new)
        elif "properties" in schema:
            yield path, {}
            for field, inner in schema["properties"].items():
                yield from self._field(inner, value.get(field), [*path, field], (name, field))
        elif "additionalProperties" in schema:
            yield from self._map(schema["additionalProperties"], value, path, owner, is_new)

    def _list(self, schema, items, path, owner, is_new):
        yield path, []
        for index, item in enumerate(items):
            yield [*path, len(items)], item
            yield from self._field(schema, item, [*path, index], owner)
        if is_new and items and self._is_thorough:
            for length in LIST_LENGTHS:
                yield path, [*items, *(_numbered(items[0], number) for number in range(length - len(items)))]

    def _map(self, schema, entries, path, owner, is_new):
        for key, value in entries.items():
            yield from self._field(schema, value, [*path, key], (owner, key))
        keys = KEYS + (RESOURCES if self._resolve(schema)[0].endswith("Quantity") else ())
        for key in keys if is_new and self._is_thorough else self._rng.sample(keys, 1):
            yield [*path, key], next(iter(entries.values()), "x")

    def _scalars(self, short, schema, value, owner, is_new):
        kind = short if short in BY_TYPE else "byte" if schema.get("format") == "byte" else schema.get("type")
        meaningful = []
        if kind == "string":
            meaningful = [*schema.get("enum", BY_FIELD.get(owner[1], ()))]
            if owner[1] == "type" and "JSONSchemaProps" in owner[0]:
                meaningful = [*JSON_TYPES]
            others = [*STRINGS, *self._sample(LONG_STRINGS, 1), *self._sample(self._strings, 2)]
            others += RARE_STRINGS if value else self._sample(RARE_STRINGS, 3)
            others += [f"{value} ", value.upper()] if value else []
            if re.fullmatch(r"[0-9.]{7,}(/\d+)?|.*::.*", value or ""):
                others += ADDRESSES + CIDRS
        elif kind == "boolean":
            meaningful, others = [*BY_TYPE[kind]], []
        else:
            others = list(BY_TYPE.get(kind, INTEGERS))
        if is_new and self._is_thorough:
            return self._sample(meaningful, 12) + others
        if is_new:
            return self._sample(meaningful, 3) + others[:2] + self._sample(others[2:], 1)
        chance = 0.5 if value is not None or (meaningful and self._is_thorough) else 0.1
        return self._sample(meaningful + self._sample(others, 1), 2) if self._rng.random() < chance else []

    def _samples(self, name, schema):
        """Return small values for a list, a map or a struct that the object lacks."""
        if schema["type"] == "array":
            return [[], *([each] for each in self._small(schema["items"]))]
        if "additionalProperties" in schema:
            values = self._small(schema["additionalProperties"])
            return [{}, {"Bad Key!": values[0]}, *({"x": each} for each in values)]
        required = {
            field: self._small(schema["properties"][field])[-1] for field in schema.get("required", ())
        }
        return [{}, required] if required else [{}]

    def _small(self, schema):
        name, schema = self._resolve(schema)
        if (short := name.rpartition(".")[2]) in BY_TYPE:
            return BY_TYPE[short][:3]
        if schema.get("type") in ("object", "array"):
            return self._samples(name, schema)
        if schema.get("type") == "string":
            return ["", "Bad Value!", *schema.get("enum", ["x"])[:1]]
        return BY_TYPE.get(schema.get("type"), (-1, 1))

    def _resolve(self, schema):
        reference = schema.get("allOf", [schema])[0].get("$ref", "").rpartition("/")[2]
        return reference, self._schemas[reference] if reference else schema

    def _sample(self, values, count):
        return self._rng.sample(values, min(count, len(values)))


def _strings_in(tree):
    if isinstance(tree, str):
        yield tree
    elif isinstance(tree, dict | list):
        for each in tree.values() if isinstance(tree, dict) else tree:
            yield from _strings_in(each)


def _numbered(item, number):
    """Return a copy of a list item that is not a duplicate, as far as its name or value decides that."""
    if isinstance(item, dict):
        return item | {field: f"{item[field]}{number}" for field in ("name", "key", "type") if field in item}
    return f"{item}{number}" if isinstance(item, str) else item + number + 10
