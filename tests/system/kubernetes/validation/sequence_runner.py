"""Runs generated sequences on one API server, and records what a client observes.

The sequences of a batch run in lockstep, so they share the restart and the waits for the controllers.
"""

import asyncio
import json
from typing import Any, NamedTuple

import aiohttp

from tests.system.kubernetes.validation.sequences import (
    DEFINITIONS,
    MERGE,
    ROUNDS,
    Step,
    generate,
    group_of,
)

RESTART_BEFORE_ROUND = 4
QUIET_SECONDS = 3
PARALLEL_REQUESTS = 16
JSON = "application/json"
TABLE = f"{JSON};g=meta.k8s.io;v=v1;as=Table"
METADATA = f"{JSON};g=meta.k8s.io;v=v1;as=PartialObjectMetadataList"
AGGREGATED = f"{JSON};g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"
API_SERVICES = "/apis/apiregistration.k8s.io/v1/apiservices"


class Observation(NamedTuple):
    step: Step
    code: int
    body: Any
    warnings: tuple[str, ...] = ()


async def record(start_server, seeds, *, scheme, webhooks):
    """Run a batch of sequences, and return the observations of each seed.

    Args:
        start_server: Returns a context manager that runs the server, each time with the same data.
        scheme: Either "http" or "https".
    """
    config = webhooks.hook("/convert", _convert)["clientConfig"]
    sequences = [_Sequence(seed, config) for seed in seeds]
    for rounds in (range(RESTART_BEFORE_ROUND), range(RESTART_BEFORE_ROUND, ROUNDS)):
        with start_server() as server:
            async with aiohttp.ClientSession(
                f"{scheme}://127.0.0.1:{server.port}",
                headers={"Authorization": "Bearer admin-token"},
                connector=aiohttp.TCPConnector(ssl=False),
            ) as session:
                client = _Client(session)
                for number in rounds:
                    await asyncio.gather(*(each.change(client, number) for each in sequences))
                    documents = await _settled_documents(client)
                    await asyncio.gather(*(each.discover(client, documents) for each in sequences))
                    await asyncio.gather(*(each.use(client, number) for each in sequences))
                v2 = await client.get("/openapi/v2")
                await asyncio.gather(*(each.read_openapi(client, v2) for each in sequences))
    return {seed: each.observations for seed, each in zip(seeds, sequences, strict=True)}


def _convert(review):
    """Convert objects like a webhook for which red and blue are swapped in alpha versions."""
    version = review["desiredAPIVersion"]
    for tree in review["objects"]:
        spec = tree.get("spec") or {}
        if ("alpha" in tree["apiVersion"]) != ("alpha" in version) and spec.get("color") in ("red", "blue"):
            spec["color"] = "red" if spec["color"] == "blue" else "blue"
        tree["apiVersion"] = version
    return {"result": {"status": "Success"}, "convertedObjects": review["objects"]}


class _Client:
    def __init__(self, session):
        self._session = session
        self._slots = asyncio.Semaphore(PARALLEL_REQUESTS)

    async def get(self, path, query="", *, accept=JSON):
        async with self._slots:
            return await self.send(Step("GET", path, None, query), accept)

    async def send(self, step, accept=JSON):
        headers = {"Accept": accept, "Content-Type": step.content_type}
        data = None if step.body is None else json.dumps(step.body)
        url = f"{step.path}?{step.query}"
        async with self._session.request(step.method, url, data=data, headers=headers) as response:
            text = await response.text()
        if response.ok and "watch=" in step.query:
            body = {"events": [json.loads(line) for line in text.splitlines()]}
        else:
            body = json.loads(text) if text.startswith("{") else {}
        return Observation(step, response.status, body, tuple(response.headers.getall("Warning", ())))


async def _settled_documents(client):
    """Wait until the CRDs and discovery stop changing. Return the entries of the shared documents."""
    before = None
    for _ in range(60):
        documents = {
            "definitions": (await client.get(DEFINITIONS, accept=METADATA)).body["items"] or [],
            "groups": (await client.get("/apis")).body["groups"],
            "aggregated": (await client.get("/apis", accept=AGGREGATED)).body["items"],
            "apiservices": (await client.get(API_SERVICES)).body["items"],
        }
        if documents == before:
            return documents
        before = documents
        await asyncio.sleep(QUIET_SECONDS)
    raise AssertionError("the CRDs keep changing")


def _name_of(entry):
    return entry.get("metadata", entry)["name"]


class _Sequence:
    def __init__(self, seed, webhook):
        self.observations = []
        self._group = group_of(seed)
        self._rounds = generate(seed, webhook)
        self._versions = []

    def _note(self, observation):
        self.observations.append(observation)
        return observation

    async def change(self, client, number):
        for step in self._rounds[number].changes:
            if step.method == "DELETE" and not await self._release_objects(client, step.path):
                continue
            self._note(await client.send(step))

    async def _release_objects(self, client, path):
        """Remove the finalizers of a CRD's objects, and return whether that succeeded.

        kube-apiserver cleans up only five CRDs at a time, so finalizers would block the other sequences.
        """
        spec = (await client.get(path)).body.get("spec")
        if spec is None:
            return True
        version = next((each["name"] for each in spec["versions"] if each["served"]), None)
        namespace = "/namespaces/default" if spec["scope"] == "Namespaced" else ""
        collection = f"/apis/{self._group}/{version}{namespace}/{spec['names']['plural']}"
        patch = {"metadata": {"finalizers": None}}
        steps = [Step("PATCH", f"{collection}/{name}", patch, "", MERGE) for name in "ab"]
        codes = {self._note(await client.send(step)).code for step in steps}
        return version is not None and codes <= {200, 404}

    async def discover(self, client, documents):
        for title, entries in documents.items():
            own = [entry for entry in entries if _name_of(entry).endswith(self._group)]
            if title == "definitions":
                own = [(await client.get(f"{DEFINITIONS}/{_name_of(entry)}")).body for entry in own]
            self._note(Observation(Step("GET", title), 200, {title: own}))
        group = self._note(await client.get(f"/apis/{self._group}"))
        self._versions = sorted(each["groupVersion"] for each in group.body.get("versions") or ())
        for version in self._versions:
            self._note(await client.get(f"/apis/{version}"))

    async def use(self, client, number):
        _, requests, collection, selector = self._rounds[number]
        before = self._note(await client.get(collection, selector))
        for step in requests:
            if step.method != "PUT":
                self._note(await client.send(step))
            elif (current := self._note(await client.get(step.path))).code == 200:
                self._note(await client.send(step._replace(body=current.body | step.body)))
        self._note(await client.get(collection, f"includeObject=Object&{selector}", accept=TABLE))
        if before.code == 200:
            start = before.body["metadata"]["resourceVersion"]
            query = f"watch=true&timeoutSeconds={QUIET_SECONDS}&resourceVersion={start}&{selector}"
            self._note(await client.send(Step("GET", collection, None, query)))

    async def read_openapi(self, client, v2):
        prefix = ".".join(reversed(self._group.split("."))) + "."
        for found in [v2, *[await client.get(f"/openapi/v3/apis/{each}") for each in self._versions]]:
            schemas = found.body.get("definitions") or found.body.get("components", {}).get("schemas", {})
            own = {
                "schemas": {name: schema for name, schema in schemas.items() if name.startswith(prefix)},
                "paths": {
                    path: sorted(item.keys() - {"parameters"})
                    for path, item in found.body.get("paths", {}).items()
                    if self._group in path
                },
            }
            self._note(found._replace(body=own))
