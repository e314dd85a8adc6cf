"""A cluster whose objects never change, for testing one check without the other checks that would hide it."""

import copy
import zlib
from types import SimpleNamespace

import msgspec

from edgekube.api.errors import NotFound
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client

DELETED = {"metadata.deletionTimestamp": "2020-01-01T00:00:00Z"}


def named(name, namespace="", **sections):
    """Return an object as JSON. Its UID is `uid-NAME`."""
    return {"metadata": {"name": name, "namespace": namespace, "uid": f"uid-{name}"}, **sections}


def changed(tree, changes):
    """Return a copy with new values at paths of up to three parts, such as `metadata.labels.k8s.io/a`."""
    tree = copy.deepcopy(tree)
    for path, value in changes.items():
        *parents, name = path.split(".", 2)
        section = tree
        for parent in parents:
            section = section.setdefault(parent, {})
        section[name] = value
    return tree


class FixedObjects:
    """An `ObjectReader` and an API transport for pairs of a resource and an object.

    Attributes:
        writes: The verb, target and body of each write of `client`. The writes are not applied.
    """

    def __init__(self, *objects):
        self._objects = objects
        self.client = Client(self)
        self.writes = []

    @property
    def written(self):
        """The writes as text, such as `patch nodes/pi/status`."""
        return [f"{write.verb} {write.target}" for write in self.writes]

    def informers(self):
        informers = Informers(self.client)
        for resource, tree in self._objects:
            informers.of(resource).set(msgspec.convert(tree, resource.type))
            informers.of(resource).synced.set()
        return informers

    def all_of(self, resource):
        return {
            (tree["metadata"]["namespace"], tree["metadata"]["name"]): tree
            for kind, tree in self._objects
            if kind is resource
        }

    async def find(self, resource, key):
        return self.all_of(resource).get(tuple(key))

    async def find_as(self, resource, key, *, shape):
        return msgspec.convert(await self.find(resource, key), shape | None)

    async def do(self, call):
        stored = self.all_of(call.resource)
        if call.verb == "list":
            return msgspec.json.encode({"metadata": {}, "items": list(stored.values())})
        if call.verb != "get":
            body = msgspec.json.decode(call.body)
            parts = (call.resource.plural, call.name or body["metadata"]["name"], call.subresource)
            self.writes.append(
                SimpleNamespace(verb=call.verb, target="/".join(filter(None, parts)), body=body)
            )
        if call.verb == "create":
            return call.body
        if (call.namespace, call.name) not in stored:
            raise NotFound(f"{call.name} not found")
        return msgspec.json.encode(stored[call.namespace, call.name])


class FixedCaches:
    """The part of `WatchCaches` that the authorizers read. A checksum serves as the revision."""

    def __init__(self, *objects):
        self.replace(*objects)

    def replace(self, *objects):
        self._objects = FixedObjects(*objects)

    def of(self, resource):
        entries = {
            key: SimpleNamespace(
                path="/".join(key),
                namespace=key[0],
                uid=tree["metadata"]["uid"],
                revision=zlib.crc32(msgspec.json.encode(tree)),
                raw=msgspec.json.encode(tree),
                fields={"spec.nodeName": tree.get("spec", {}).get("nodeName", "")},
            )
            for key, tree in self._objects.all_of(resource).items()
        }

        def page(namespace="", *, fields=None):
            found = [each for each in entries.values() if namespace in {"", each.namespace}]
            return SimpleNamespace(
                entries=[each for each in found if not fields or fields.matches(each.fields)]
            )

        revision = sum(each.revision for each in entries.values())
        return SimpleNamespace(revision=revision, get=lambda *key: entries.get(key), page=page)

    async def fresh(self, resource):
        return self.of(resource)
