"""Generates CustomResourceDefinitions whose size and shape resemble those of popular operators."""

import random
from string import ascii_lowercase

GROUPS = 8
SCALARS = (
    *[{"type": "string"}] * 6,
    {"type": "boolean"},
    {"type": "integer", "format": "int32"},
    {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "atomic"},
    {"type": "object", "additionalProperties": {"type": "string"}},
)


def definition(index: int) -> dict:
    """Return a CRD whose schema differs from all others.

    Every tenth schema has 1,000 fields and about 250 kB, like cert-manager's Issuer. The others have 250
    fields. Every fourth CRD has two versions, and every fifth has CEL rules, like those of the Gateway API.
    """
    generator = _SchemaGenerator(index, has_rules=index % 5 == 1)
    spec = generator.object(250 if index % 10 else 1000)
    schema = {"type": "object", "properties": {"spec": spec, "status": generator.object(15)}}
    versions = [
        {
            "name": name,
            "served": True,
            "storage": name == "v1",
            "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema},
        }
        for name in (("v1", "v1beta1") if index % 4 == 1 else ("v1",))
    ]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"widget{index}s.{_group(index)}"},
        "spec": {
            "group": _group(index),
            "scope": "Namespaced",
            "names": {"kind": f"Widget{index}", "plural": f"widget{index}s"},
            "versions": versions,
        },
    }


def custom_resource(index: int) -> dict:
    """Return a valid object for `definition(index)`."""
    return {
        "apiVersion": f"{_group(index)}/v1",
        "kind": f"Widget{index}",
        "metadata": {"name": "example", "namespace": "default"},
        "spec": {"name": "example"},
    }


def _group(index: int) -> str:
    return f"operator{index % GROUPS}.example.com"


class _SchemaGenerator:
    def __init__(self, seed: int, *, has_rules: bool) -> None:
        self._random = random.Random(seed)
        self._has_rules = has_rules
        self._words = ["".join(self._random.choices(ascii_lowercase, k=3 + i % 7)) + "x" for i in range(300)]

    def object(self, fields: int) -> dict:
        """Return the schema of an object that has about this many fields at all levels together."""
        properties = {"name": {"type": "string", "maxLength": 253, "description": self._description()}}
        remaining = fields - 1
        while remaining > 0:
            size = min(remaining, self._random.choice((1, 1, 4, fields // 3 + 1)))
            remaining -= size
            first, second = self._random.sample(self._words, 2)
            properties[first + second.title()] = self._field(size) | {"description": self._description()}
        schema = {"type": "object", "required": ["name"], "properties": properties}
        if self._has_rules and self._random.random() < 0.5:
            word = self._random.choice(self._words)
            rule = f"!has(self.{list(properties)[-1]}) || self.name != '{word}'"
            schema["x-kubernetes-validations"] = [{"rule": rule, "message": f"name must not be {word}"}]
        return schema

    def _field(self, size: int) -> dict:
        if size < 3:
            return self._random.choice(SCALARS)
        if self._random.random() < 0.25:
            return {"type": "array", "maxItems": 8, "items": self.object(size - 1)}
        return self.object(size - 1)

    def _description(self) -> str:
        return " ".join(self._random.choices(self._words, k=self._random.randint(5, 45)))
