"""Generates sequences of changes to CustomResourceDefinitions (CRDs) and their objects.

A sequence depends only on its seed, and has its own API group. It consists of rounds. Each round changes one
CRD, and then sends requests for objects. Some of the changes and requests are invalid on purpose.
"""

import copy
import random
from typing import Any, NamedTuple

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
ROUNDS = 6
REQUESTS_PER_ROUND = 7
VERSIONS = ("v1alpha1", "v1beta1", "v1beta2", "v1", "v2alpha1", "v2", "v10", "next")
FINALIZER = "example.com/hold"
MERGE = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"
PRESERVE = {"x-kubernetes-preserve-unknown-fields": True}
STRING = {"type": "string"}
INTEGER = {"type": "integer"}
STRINGS = {"type": "array", "items": STRING}
KEYED = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["id"]}
ATOMIC = {"x-kubernetes-map-type": "atomic"}


def _struct(**properties):
    return {"type": "object", "properties": properties}


def _map(values):
    return {"type": "object", "additionalProperties": values}


def _parts(count):
    return {"type": "array", "items": _struct(id=STRING, count=count) | {"required": ["id"]}}


def _rule(rule, **more):
    return {"x-kubernetes-validations": [{"rule": rule, **more}]}


class Field(NamedTuple):
    schemas: list
    values: list
    unusual_values: list


FIELDS = {
    "size": Field(
        [INTEGER, INTEGER | {"default": 2}, INTEGER | {"maximum": 3}, INTEGER | _rule("self >= oldSelf")],
        [0, 1, 2, 5],
        [-1, "1", 1.5, None],
    ),
    "color": Field(
        [STRING, STRING | {"default": "red"}, STRING | {"default": "blue", "enum": ["red", "blue"]}],
        ["red", "blue", "red", "green"],
        ["", None],
    ),
    "note": Field(
        [
            STRING | {"nullable": True},
            STRING | {"nullable": True, "default": "n"},
            STRING | {"pattern": "^[a-z]$"},
            STRING | _rule("self != 'long'", message="too long", reason="FieldValueForbidden"),
        ],
        ["a", "b", "long"],
        [None],
    ),
    "port": Field([{"x-kubernetes-int-or-string": True}, PRESERVE], [80, "http"], [True]),
    "tags": Field(
        [
            STRINGS,
            STRINGS | {"x-kubernetes-list-type": "set"},
            STRINGS | {"items": STRING | {"default": "t"}},
        ],
        [["a"], ["a", "b"], ["c", "b", "a"], []],
        [["a", "a"], [None]],
    ),
    "parts": Field(
        [_parts(INTEGER), _parts(INTEGER | {"default": 1}) | KEYED, _parts(INTEGER | {"maximum": 2}) | KEYED],
        [[{"id": "a"}], [{"id": "a", "count": 2}, {"id": "b"}], [{"id": "b", "count": 3}, {"id": "a"}]],
        [[], [{"count": 1}], [{"id": "a", "other": 1}]],
    ),
    "env": Field(
        [_map(STRING), _map(STRING) | ATOMIC, _map(STRING | {"default": "e"})],
        [{"a": "1"}, {"a": "2", "b": "2"}, {"c": "3"}],
        [{}, {"a": None}],
    ),
    "secret": Field(
        [
            _struct(name=STRING, key=STRING),
            _struct(name=STRING, key=STRING) | ATOMIC,
            _struct(name=STRING, key=STRING | {"default": "k"}) | {"default": {}},
            _struct(name=STRING) | PRESERVE,
        ],
        [{"name": "a"}, {"name": "b", "key": "x"}],
        [{}, None, {"other": {"deep": 1}}],
    ),
    "free": Field(
        [{"type": "object"} | PRESERVE, PRESERVE],
        [{"a": {"b": 1}}, {"a": {"c": [1]}, "d": 1.5}],
        [{"a": None}, {"a": 1}],
    ),
    "template": Field(
        [{"type": "object", "x-kubernetes-embedded-resource": True} | PRESERVE],
        [{"apiVersion": "v1", "kind": "Pod", "metadata": {"labels": {"a": "b"}}, "spec": {"a": 1}}],
        [{"kind": "Pod"}, {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a/b", "other": 1}}],
    ),
}
COLUMNS = [
    {"name": "Size", "type": "integer", "jsonPath": ".spec.size", "description": "The size."},
    {"name": "Color", "type": "string", "jsonPath": ".spec.color", "priority": 1},
    {"name": "Parts", "type": "string", "jsonPath": ".spec.parts[*].id"},
    {"name": "Count", "type": "number", "jsonPath": '.spec.parts[?(@.id=="a")].count'},
    {"name": "Env", "type": "string", "jsonPath": ".spec.env"},
    {"name": "Free", "type": "integer", "jsonPath": ".spec.free.d"},
    {"name": "Phase", "type": "boolean", "jsonPath": ".status.phase"},
]
SCALE = {
    "specReplicasPath": ".spec.size",
    "statusReplicasPath": ".status.size",
    "labelSelectorPath": ".status.phase",
}


class Step(NamedTuple):
    """One request. The body of a PUT holds the top-level fields to replace in the current object."""

    method: str
    path: str
    body: Any = None
    query: str = ""
    content_type: str = "application/json"


class Round(NamedTuple):
    changes: list[Step]
    requests: list[Step]
    collection: str
    """The path at which the objects are listed and watched."""
    selector: str


def group_of(seed):
    return f"s{seed}.example.com"


def generate(seed, webhook):
    """Return the rounds of a sequence. `webhook` is the `clientConfig` of the conversion webhook."""
    generator = _Generator(seed, webhook)
    return [generator.next_round() for _ in range(ROUNDS)]


class _Generator:
    def __init__(self, seed, webhook):
        self.rng = random.Random(seed)
        self.group = group_of(seed)
        self.webhook = webhook
        # With few fields, the requests of a sequence often change the same ones.
        self.fields = ["size", "color", *self.rng.sample(list(FIELDS)[2:], 3)]
        self.specs = {}
        self.objects = set()

    def chance(self, probability):
        return self.rng.random() < probability

    def some(self, items, probability):
        return [item for item in items if self.chance(probability)]

    def next_round(self):
        kind = "Gadget" if self.specs and self.chance(0.25) else "Widget"
        changes = self.change(kind) if kind in self.specs else self.define(kind)
        spec = self.specs.get("Widget") or self.specs.get("Gadget") or self.new_spec(kind)
        requests = [self.request(spec) for _ in range(REQUESTS_PER_ROUND)]
        selector = self.rng.choice(["", "", "labelSelector=app%3Da", "fieldSelector=spec.color%3Dred"])
        collection = self.collection(spec, self.rng.choice(spec["versions"]))
        return copy.deepcopy(Round(changes, requests, collection, selector))

    def names(self, kind):
        return {
            "kind": kind,
            "plural": f"{kind.lower()}s",
            "singular": "thing" if self.chance(0.2) else kind.lower(),
            "listKind": "Things" if self.chance(0.2) else f"{kind}List",
            "shortNames": self.some(["a", "b", "gadgets"], 0.25),
            "categories": self.some(["all", "toys"], 0.3),
        }

    def version(self, name, *, storage):
        fields = {field: self.rng.choice(FIELDS[field].schemas) for field in self.some(self.fields, 0.88)}
        spec = _struct(**fields) | self.rng.choice([{}, {}, {}, PRESERVE, {"description": "The spec."}])
        if "size" in fields and self.chance(0.2):
            spec |= self.rng.choice([{"required": ["size"]}, _rule("!has(self.size) || self.size != 1")])
        status = _struct(size=INTEGER, phase=self.rng.choice([STRING, STRING | {"default": "New"}]))
        schema = _struct(spec=spec, status=status | ({"default": {}} if self.chance(0.2) else {}))
        if self.chance(0.1):
            schema["properties"]["metadata"] = _struct(name=STRING | {"pattern": "^a"})
        version = {
            "name": name,
            "served": self.chance(0.93),
            "storage": storage,
            "schema": {"openAPIV3Schema": schema | (PRESERVE if self.chance(0.1) else {})},
            "subresources": dict(self.some([("status", {}), ("scale", SCALE)], 0.6)),
            "additionalPrinterColumns": self.some(COLUMNS, 0.3),
        }
        if "color" in fields and self.chance(0.7):
            # kube-apiserver 1.34 refuses versions with different schemas and equal selectable fields.
            spec["properties"][name] = STRING
            version["selectableFields"] = [{"jsonPath": ".spec.color"}, {"jsonPath": f".spec.{name}"}]
        if self.chance(0.2):
            version |= {"deprecated": True} | self.rng.choice([{}, {"deprecationWarning": "Too old."}])
        return version

    def new_spec(self, kind):
        names = self.rng.sample(VERSIONS, self.rng.choice([1, 2, 2, 3]))
        webhook = {"clientConfig": self.webhook, "conversionReviewVersions": ["v1"]}
        return {
            "group": self.group,
            "scope": self.rng.choice(["Namespaced", "Cluster"]),
            "names": self.names(kind),
            "versions": [self.version(name, storage=name == names[0]) for name in names],
            "conversion": {"strategy": "Webhook", "webhook": webhook} if self.chance(0.2) else None,
        }

    def define(self, kind):
        self.specs[kind] = self.new_spec(kind)
        tree = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{kind.lower()}s.{self.group}"},
            "spec": self.specs[kind],
        }
        return [Step("POST", DEFINITIONS, tree)]

    def change(self, kind):
        spec = self.specs[kind]
        versions = spec["versions"]
        version = self.rng.choice(versions)
        path = f"{DEFINITIONS}/{kind.lower()}s.{self.group}"
        weights = {"schema": 5, "storage": 3, "add": 2, "remove": 2, "names": 2, "delete": 1}
        match self.rng.choices(list(weights), weights.values())[0]:
            case "schema":
                versions[versions.index(version)] = self.version(version["name"], storage=version["storage"])
            case "storage":
                for each in versions:
                    each["storage"] = each is version
            case "add":
                unused = sorted(set(VERSIONS) - {each["name"] for each in versions})
                versions.append(self.version(self.rng.choice(unused), storage=False))
            case "remove":
                return self.remove_version(spec, version, path=path)
            case "names":
                spec["names"] = self.names(kind)
            case "delete":
                del self.specs[kind]
                self.objects -= {(kind, "a"), (kind, "b")}
                return [Step("DELETE", path)]
        return [Step("PATCH", path, {"spec": spec}, "", MERGE)]

    def remove_version(self, spec, version, *, path):
        """Migrate the objects to the storage version, and then remove a version."""
        rest = [each for each in spec["versions"] if each is not version]
        remove = Step("PATCH", path, {"spec": {"versions": rest}}, "", MERGE)
        attempt = remove._replace(query="dryRun=All")
        stored = [each for each in rest if each["storage"] and each["served"]]
        if not stored:
            return [attempt]
        spec["versions"] = rest
        status = {"status": {"storedVersions": [stored[0]["name"]]}}
        # kube-apiserver 1.34 cannot update managed fields that name a removed version, so they are reset.
        rewrites = [
            Step("PATCH", f"{self.collection(spec, stored[0])}/{name}", patch, "", MERGE)
            for name in "ab"
            for patch in ({}, {"metadata": {"managedFields": [{}]}})
        ]
        return [attempt, *rewrites, Step("PATCH", f"{path}/status", status, "", MERGE), remove]

    def collection(self, spec, version):
        namespace = "/namespaces/default" if spec["scope"] == "Namespaced" else ""
        return f"/apis/{self.group}/{version['name']}{namespace}/{spec['names']['plural']}"

    def value(self, name):
        return self.rng.choice(FIELDS[name].unusual_values if self.chance(0.08) else FIELDS[name].values)

    def content(self):
        content = {"spec": {name: self.value(name) for name in self.some(self.fields, 0.5)}}
        if self.chance(0.5):
            content["status"] = self.rng.choice([{"size": 1}, {"size": 2, "phase": "Up"}, {"phase": "Down"}])
        if self.chance(0.05):
            content["other"] = self.rng.choice([0, {"a": 1}])
        return content

    def request(self, spec):
        version = self.rng.choice(spec["versions"])
        kind = spec["names"]["kind"]
        name = self.rng.choice("aab")
        collection = self.collection(spec, version)
        path = f"{collection}/{name}"
        target = path + (
            "/status" if self.chance(0.3 if "status" in version["subresources"] else 0.02) else ""
        )
        options = self.some(["dryRun=All", "fieldValidation=Strict"], 0.06)
        query = "&".join([f"fieldManager={self.rng.choice(['one', 'two'])}", *options])
        force = query + self.rng.choice(["", "&force=true"])
        labels = {"labels": {"app": self.rng.choice("ab")}}
        metadata = {"name": name} | self.rng.choice([{}, labels, labels, {"finalizers": [FINALIZER]}])
        content = self.content()
        tree = {
            "apiVersion": f"{self.group}/{version['name']}",
            "kind": kind,
            "metadata": metadata,
            **content,
        }
        create = Step("POST", collection, tree, query)
        if (kind, name) not in self.objects:
            self.objects.add((kind, name))
            return self.rng.choice([create, Step("PATCH", path, tree, query, APPLY)])
        field = self.rng.choice(self.fields)
        operation = self.rng.choice(["add", "add", "remove", "replace"])
        operations = [{"op": operation, "path": f"/spec/{field}", "value": self.value(field)}]
        replicas = {"spec": {"replicas": self.rng.choice([0, 1, 4])}}
        scale = {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": name}, **replicas}
        scale_weight = 1 if "scale" in version["subresources"] else 0.1
        weighted = [
            (2, create),
            (10, Step("PATCH", target, tree, force, APPLY)),
            (4, Step("PUT", target, content, query)),
            (4, Step("PATCH", target, content, query, MERGE)),
            (3, Step("PATCH", target, {"metadata": labels}, query, MERGE)),
            (1, Step("PATCH", path, {"metadata": {"finalizers": None}}, query, MERGE)),
            (2, Step("PATCH", target, operations, query, "application/json-patch+json")),
            (0.2, Step("PATCH", target, content, query, "application/strategic-merge-patch+json")),
            (scale_weight, Step("PUT", f"{path}/scale", replicas, query)),
            (scale_weight, Step("PATCH", f"{path}/scale", replicas, query, MERGE)),
            (scale_weight, Step("PATCH", f"{path}/scale", scale, force, APPLY)),
            (1.5, Step("DELETE", path)),
            (0.7, Step("DELETE", collection, None, "labelSelector=app%3Da")),
        ]
        weights, steps = zip(*weighted, strict=True)
        return self.rng.choices(steps, weights)[0]
