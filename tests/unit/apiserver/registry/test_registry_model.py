"""A model-based test that compares the registry with a dictionary under random sequences of requests."""

import asyncio

import hypothesis.strategies as st
import msgspec
from hypothesis import HealthCheck, settings
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from edgekube.api.schema import Schemas
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.user import User
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from tests.support.apiserver.bootstrapped_store import bootstrapped_store

ADMIN = User("admin", ("system:masters", "system:authenticated"))
MAPS = "/api/v1/namespaces/default/configmaps"
NAMES = st.sampled_from(["a", "b", "c"])
DATA = st.dictionaries(st.sampled_from(["x", "y"]), st.sampled_from(["1", "2"]), max_size=2)
LABELS = st.dictionaries(st.just("l"), st.sampled_from(["1", "2"]), max_size=1)
PATCH = st.dictionaries(st.sampled_from(["x", "y"]), st.none() | st.sampled_from(["1", "3"]), max_size=2)
SCHEMAS = Schemas.load()


class RegistryStateMachine(RuleBasedStateMachine):
    """A state machine that sends each request to the server and applies it to a model.

    `model` maps each name to [data, labels, resourceVersion, has a finalizer, is terminating].
    """

    def __init__(self):
        super().__init__()
        self.loop = asyncio.new_event_loop()
        self.loop.run_until_complete(self.begin())
        self.model = {}
        self.last = 0
        self.pages = {}

    async def begin(self):
        config = ApiServerConfig()
        self.server = ApiServer(bootstrapped_store(SCHEMAS, config.service_cidr), SCHEMAS, config)
        self.task = asyncio.create_task(self.server.run())
        await self.server.ready.wait()

    def teardown(self):
        self.task.cancel()
        self.loop.run_until_complete(asyncio.gather(self.task, return_exceptions=True))
        self.loop.close()

    def send(self, method, path, body=None, kind="json", **query):
        data = b"" if body is None else msgspec.json.encode(body)
        request = Request(
            method=method,
            path=path,
            user=ADMIN,
            query=query,
            headers={"content-type": f"application/{kind}"},
            body=data,
        )
        response = self.loop.run_until_complete(self.server.handler.answer(request))
        return response.code, msgspec.json.decode(response.body)

    def record(self, name, tree):
        """Record a returned object in the model. Check that its revision is new unless nothing changed."""
        version = int(tree["metadata"]["resourceVersion"])
        before = self.model.get(name)
        shown = (tree.get("data", {}), tree["metadata"].get("labels", {}))
        marks = (bool(tree["metadata"].get("finalizers")), "deletionTimestamp" in tree["metadata"])
        if before is not None and (before[0], before[1], *before[3:]) == (*shown, *marks):
            assert version == before[2], "a write that changes nothing must not create a revision"
        else:
            assert version > self.last
            self.last = version
        self.model[name] = [*shown, version, *marks]

    @rule(name=NAMES, data=DATA, labels=LABELS, finalized=st.booleans())
    def create(self, name, data, labels, finalized):
        metadata = {"name": name, "labels": labels, "finalizers": ["example.com/f"] if finalized else []}
        code, tree = self.send("POST", MAPS, {"metadata": metadata, "data": data})
        if name in self.model:
            assert (code, tree["reason"]) == (409, "AlreadyExists")
        else:
            assert code == 201
            self.record(name, tree)
            assert self.model[name][:2] == [data, labels]

    @rule(name=NAMES, data=DATA, labels=LABELS, fresh=st.sampled_from(["", "current", "old"]))
    def update(self, name, data, labels, fresh):
        entry = self.model.get(name)
        finalizers = ["example.com/f"] if entry and entry[3] else []
        metadata = {"name": name, "labels": labels, "finalizers": finalizers}
        if fresh and entry:
            metadata["resourceVersion"] = str(entry[2] if fresh == "current" else entry[2] - 1)
        code, tree = self.send("PUT", f"{MAPS}/{name}", {"metadata": metadata, "data": data})
        if entry is None:
            assert code == 404
        elif fresh == "old":
            assert (code, tree["reason"]) == (409, "Conflict")
        else:
            assert code == 200
            self.record(name, tree)
            assert self.model[name][:2] == [data, labels]

    @rule(name=NAMES, change=PATCH, kind=st.sampled_from(["merge-patch+json", "strategic-merge-patch+json"]))
    def patch(self, name, change, kind):
        code, tree = self.send("PATCH", f"{MAPS}/{name}", {"data": change}, kind=kind)
        entry = self.model.get(name)
        assert code == (200 if entry else 404)
        if entry:
            expected = {k: v for k, v in (entry[0] | change).items() if v is not None}
            self.record(name, tree)
            assert self.model[name][0] == expected

    @rule(name=NAMES)
    def delete(self, name):
        code, tree = self.send("DELETE", f"{MAPS}/{name}")
        entry = self.model.get(name)
        assert code == (200 if entry else 404)
        if entry and entry[3]:
            self.record(name, tree)
            assert self.model[name][4]
        else:
            self.model.pop(name, None)

    @rule(name=NAMES)
    def release(self, name):
        code, _ = self.send(
            "PATCH", f"{MAPS}/{name}", {"metadata": {"finalizers": None}}, kind="merge-patch+json"
        )
        entry = self.model.get(name)
        assert code == (200 if entry else 404)
        if entry and entry[4]:
            del self.model[name]
        elif entry:
            self.record(name, self.send("GET", f"{MAPS}/{name}")[1])

    @rule(name=NAMES, data=DATA)
    def dry_run_create(self, name, data):
        code, _ = self.send("POST", MAPS, {"metadata": {"name": name}, "data": data}, dryRun="All")
        assert code == (409 if name in self.model else 201)

    @rule(label=LABELS)
    def delete_several(self, label):
        selector = ",".join(f"{key}={value}" for key, value in label.items())
        assert self.send("DELETE", MAPS, labelSelector=selector)[0] == 200
        # The server deletes the objects in the order of their names.
        for name in sorted(name for name, entry in self.model.items() if label.items() <= entry[1].items()):
            if self.model[name][3]:
                self.record(name, self.send("GET", f"{MAPS}/{name}")[1])
            else:
                del self.model[name]

    def selected(self, tree):
        return {
            item["metadata"]["name"]: (item.get("data", {}), item["metadata"].get("labels", {}))
            for item in tree["items"]
        }

    @rule(label=LABELS)
    def list_selected(self, label):
        selector = ",".join(f"{key}={value}" for key, value in label.items())
        _, tree = self.send("GET", MAPS, labelSelector=selector)
        expected = {name: (k[0], k[1]) for name, k in self.model.items() if label.items() <= k[1].items()}
        assert self.selected(tree) == expected

    @rule()
    def begin_pages(self):
        """Start a paginated list, which must show the current objects despite later writes."""
        _, tree = self.send("GET", MAPS, limit="1")
        self.pages = {
            "token": tree["metadata"].get("continue"),
            "seen": self.selected(tree),
            "expected": {name: (entry[0], entry[1]) for name, entry in self.model.items()},
        }

    @rule()
    def next_page(self):
        if not self.pages.get("token"):
            return
        code, tree = self.send("GET", MAPS, limit="1", **{"continue": self.pages["token"]})
        assert code == 200
        self.pages["seen"] |= self.selected(tree)
        self.pages["token"] = tree["metadata"].get("continue")
        if not self.pages["token"]:
            assert self.pages["seen"] == self.pages["expected"]

    @invariant()
    def server_matches_model(self):
        _, tree = self.send("GET", MAPS)
        found = [
            (item["metadata"]["name"], int(item["metadata"]["resourceVersion"])) for item in tree["items"]
        ]
        assert found == sorted((name, entry[2]) for name, entry in self.model.items())


# Each example starts a server, so run a few long examples.
RegistryStateMachine.TestCase.settings = settings(
    max_examples=20,
    stateful_step_count=40,
    deadline=None,
    suppress_health_check=list(HealthCheck),
    derandomize=True,
)
TestRegistryMatchesModel = RegistryStateMachine.TestCase
