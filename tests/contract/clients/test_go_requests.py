"""Requests of kube-controller-manager v1.34.3 (client-go, protobuf), and what kube-apiserver answered to the same bytes."""

import json
import re
import ssl
from base64 import b64decode
from pathlib import Path

import aiohttp

HEADERS = {"Authorization": "Bearer admin-token", "Content-Type": "application/vnd.kubernetes.protobuf"}
DRAWN = ("name", "uid", "resourceVersion", "creationTimestamp", "managedFields")


def comparable(answer):
    """Return an object without what each server draws for itself, and without null and "", which read as absent."""
    metadata = {name: value for name, value in answer["metadata"].items() if name not in DRAWN}
    text = re.sub(r"kube-api-access-\w+", "token", json.dumps({**answer, "metadata": metadata}))
    return json.loads(text, object_hook=lambda tree: {k: v for k, v in tree.items() if v not in (None, "")})


async def test_the_same_bytes_make_the_same_objects(cluster):
    context = ssl.create_default_context(cadata=cluster.ca.certificate.decode())
    async with aiohttp.ClientSession(cluster.url, headers=HEADERS) as session:
        for recorded in json.loads(Path(__file__).with_name("go_requests.json").read_text()):
            async with session.post(
                recorded["path"], data=b64decode(recorded["protobuf"]), ssl=context
            ) as answer:
                assert comparable(await answer.json()) == comparable(recorded["answer"])
