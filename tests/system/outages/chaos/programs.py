"""The programs that run in the pods of the chaos suite, as `programs.py ROLE` with the host's Python.

Each program records its actions in a ledger file that all machines share and no fault affects. The timestamps
come from the monotonic clock.
"""

import fcntl
import http.client
import http.server
import itertools
import json
import os
import signal
import ssl
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
LEASES = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
LEASE_SECONDS = 15
RENEW_DEADLINE_SECONDS = 10
FAILURES = (OSError, http.client.HTTPException)


def record(event, subject=""):
    entry = [time.monotonic(), event, subject, os.environ["POD"], os.environ["NODE"]]
    with Path(os.environ["LEDGER"], "entries").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def claim_name():
    """Lock a file named after the pod until this process exits, to detect a duplicate container."""
    lock = os.open(Path(os.environ["LEDGER"], f"{os.environ['POD']}.lock"), os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        record("twin")
    record("started", os.environ.get("JOB", ""))


def request(connection, method, path, body=None, headers=()):
    try:
        connection.request(method, path, body, dict(headers))
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def api(method, path, body=None):
    context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    connection = http.client.HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"], timeout=2, context=context
    )
    headers = {
        "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
        "Content-Type": "application/json",
    }
    return request(connection, method, path, body and json.dumps(body), headers)


def operator():
    """Take part in leader election like client-go, and record each second spent as the leader."""
    identity = os.environ["POD"]
    seen = None
    seen_at = 0.0
    until = 0.0
    while True:
        with suppress(*FAILURES):
            requested_at = time.monotonic()
            now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"
            desired_spec = {
                "holderIdentity": identity,
                "leaseDurationSeconds": LEASE_SECONDS,
                "renewTime": now,
            }
            code, body = api("GET", f"{LEASES}/operator")
            won = (
                code == 404
                and api("POST", LEASES, {"metadata": {"name": "operator"}, "spec": desired_spec})[0] == 201
            )
            if code == 200:
                lease = json.loads(body)
                if lease["spec"] != seen:
                    seen = lease["spec"]
                    seen_at = time.monotonic()
                if seen["holderIdentity"] == identity or requested_at > seen_at + LEASE_SECONDS:
                    won = api("PUT", f"{LEASES}/operator", {**lease, "spec": desired_spec})[0] == 200
            if won:
                until = requested_at + RENEW_DEADLINE_SECONDS
                record("leads", str(until))
        time.sleep(1)


def job():
    time.sleep(2)
    record("worked", os.environ["JOB"])


class Handler(http.server.BaseHTTPRequestHandler):
    """Responds to any GET. `POST /ROW` stores the row and responds after it is synced to disk."""

    timeout = 2

    def do_GET(self):
        self.send_response(200)
        self.end_headers()

    def do_POST(self):
        with Path("/data/rows").open("a") as file:
            file.write(f"\n{self.path[1:]}\n")
            file.flush()
            os.fsync(file.fileno())
        self.do_GET()

    def log_message(self, *_):
        pass


def serve():
    http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()


def client():
    run = os.urandom(4).hex()
    for number in itertools.count():
        for host, method, event in (("web", "GET", "answered"), (f"db-{number % 2}.db", "POST", "stored")):
            row = f"{run}-{number}"
            try:
                request(http.client.HTTPConnection(host, 8080, timeout=2), method, f"/{row}")
            except FAILURES:
                record("unanswered", host)
            else:
                record(event, row)
        time.sleep(0.3)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    claim_name()
    {"operator": operator, "job": job, "serve": serve, "client": client}[sys.argv[1]]()
