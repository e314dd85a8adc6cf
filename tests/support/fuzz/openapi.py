"""Fuzzes the API server with schemathesis, and checks that no request causes a 5xx or a hang.

schemathesis generates the requests from the OpenAPI documents that the server publishes.

  python tests/support/fuzz/openapi.py [--cases 20000] [--seed 1]
"""

import argparse
import json
import random
import sys
import time
from collections import Counter

import hypothesis
import schemathesis
import yaml

from tests.support.fuzz.server import Hang, served

SETTINGS = {
    "database": None,
    "deadline": None,
    "suppress_health_check": list(hypothesis.HealthCheck),
    "phases": (hypothesis.Phase.generate,),
    "print_blob": False,
}
ACCOUNT = {"metadata": {"name": "default"}}
# Object names that exist about half of the time, so that requests exercise more than the routing.
NAMES = ("a", "default", "kubernetes", "kube-system", "admin")


# Status codes that a proxied path may return, because its backend may be unavailable.
PROXY_ERROR_CODES = frozenset({502, 503})


class UnexpectedResponse(AssertionError):
    """The server returned a 5xx status or did not respond."""


def drop_optional_fields(document, fields, rng):
    """Reduce each schema to its required fields and `fields` random others.

    This speeds up fuzzing, because generating the body takes most of the time of a case.
    """
    for definition in document.get("components", {}).get("schemas", {}).values():
        properties = definition.get("properties", {})
        required = definition.get("required", ())
        others = sorted(properties.keys() - set(required) - {"metadata"})
        for name in rng.sample(others, max(0, len(others) - fields)):
            del properties[name]


def operations(api, *, fields=0, seed=0):
    """Yield every operation in the server's OpenAPI documents.

    If `fields` is not zero, each schema keeps only that many optional fields.
    """
    rng = random.Random(seed)
    index = api.send("GET", "/openapi/v3").tree()
    for path in sorted(index["paths"]):
        document = api.send("GET", f"/openapi/v3/{path}").tree()
        if fields:
            drop_optional_fields(document, fields, rng)
        for found in schemathesis.openapi.from_dict(document).get_all_operations():
            yield found.ok()


def encoded(case):
    """Return the body of a case as bytes, or None if it has no body."""
    if type(case.body).__name__ == "NotSet":
        return None
    if isinstance(case.body, bytes):
        return case.body
    if "yaml" in (case.media_type or ""):
        return yaml.safe_dump(_plain(case.body), allow_unicode=True).encode(errors="replace")
    return json.dumps(_plain(case.body)).encode()


def _plain(tree):
    if isinstance(tree, dict):
        return {str(key): _plain(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple):
        return [_plain(value) for value in tree]
    return tree if isinstance(tree, str | int | float | bool | None) else str(tree)


def fill_path(case, number):
    """Return the path of a case. Two out of three cases use a namespace and name that may exist."""
    if number % 3:
        for name in case.path_parameters or {}:
            case.path_parameters[name] = "default" if name == "namespace" else NAMES[number % len(NAMES)]
    return case.formatted_path


def set_body_name(case, number):
    """Give every second body a valid name, which may already be in use."""
    body = case.body
    if number % 2 and isinstance(body, dict) and "metadata" in body:
        metadata = body["metadata"] if isinstance(body["metadata"], dict) else {}
        body["metadata"] = {"name": NAMES[number % len(NAMES)]} | (
            {"labels": metadata["labels"]} if "labels" in metadata else {}
        )


def try_operation(api, operation, *, cases, seed, codes):
    """Send `cases` requests for one operation, and count their status codes in `codes`.

    Raises:
        UnexpectedResponse: A request caused a 5xx or a hang.
    """
    number = 0

    @hypothesis.seed(seed)
    @hypothesis.settings(max_examples=cases, **SETTINGS)
    @hypothesis.given(operation.as_strategy())
    def one(case):
        nonlocal number
        number += 1
        path = fill_path(case, number)
        set_body_name(case, number)
        query = [(name, str(value)) for name, value in (case.query or {}).items()]
        media = case.media_type or "application/json"
        body = encoded(case)
        try:
            response = api.send(case.method, path, body, query=query, Content_Type=media)
        except Hang as error:
            raise UnexpectedResponse(f"no response: {error} {body!r}") from error
        codes[response.code] += 1
        if response.is_server_error and not ("/proxy" in path and response.code in PROXY_ERROR_CODES):
            raise UnexpectedResponse(
                f"{response.code} {case.method} {path} {query} {media} {body!r}: {response.body!r}"
            )

    one()


def fuzz(api, *, cases, seed, report=lambda text: None, every=1, fields=0):
    """Fuzz the operations, and return the count of each status code and the failures.

    Args:
        cases: The total number of requests.
        report: A function that receives progress messages.
        every: Use only every nth operation.
        fields: The number of optional fields to keep in each schema. Zero keeps all of them.
    """
    chosen = list(operations(api, fields=fields, seed=seed))[::every]
    codes = Counter()
    failures = []
    share = max(1, -(-cases // len(chosen)))
    for count, operation in enumerate(chosen):
        api.send("POST", "/api/v1/namespaces", {"metadata": {"name": "default"}})
        api.send("POST", "/api/v1/namespaces/default/serviceaccounts", ACCOUNT)
        try:
            try_operation(api, operation, cases=share, seed=seed + count, codes=codes)
        except UnexpectedResponse as error:
            failures.append(str(error))
            report(f"FAILED {error}")
        if count % 25 == 0:
            report(f"{count}/{len(chosen)} operations, {codes.total()} cases")
    return codes, failures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    started = time.monotonic()
    with served() as api:
        codes, failures = fuzz(
            api, cases=options.cases, seed=options.seed, report=lambda text: print(text, flush=True)
        )
    print(f"{codes.total()} cases in {time.monotonic() - started:.0f} s: {dict(sorted(codes.items()))}")
    print("\n".join(failures) or "no 5xx, no hang")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
