"""Tests the Job controller on a real cluster."""

import pytest

from edgekube.api.kinds import batch_v1 as batch
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(240)]

INDEXED = f"""
apiVersion: batch/v1
kind: Job
metadata: {{name: indexed}}
spec:
  suspend: false
  completions: 4
  parallelism: 2
  completionMode: Indexed
  backoffLimitPerIndex: 0
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: c
        image: {IMAGE}
        command: [sh, -c, 'test "$JOB_COMPLETION_INDEX" != 1']
"""


def test_job_completes_on_success_and_fails_at_backoff_limit(k):
    k("create", "job", "once", f"--image={IMAGE}", "--", "sh", "-c", "echo done")
    k("wait", "--for=condition=complete", "job/once", "--timeout=60s")
    assert k("logs", "job/once").strip() == "done"
    k("create", "job", "bad", f"--image={IMAGE}", "--", "sh", "-c", "exit 3")
    k("patch", "job", "bad", "-p", '{"spec":{"backoffLimit":0}}')
    k("wait", "--for=condition=failed", "job/bad", "--timeout=60s")
    assert "BackoffLimitExceeded" in k("get", "job", "bad", "-o", "yaml")


def test_suspended_job_runs_after_resume_and_is_deleted_after_ttl(cluster, namespace_name, k):
    k(
        "apply",
        "-f",
        "-",
        stdin=INDEXED.replace("name: indexed", "name: later").replace("suspend: false", "suspend: true"),
    )
    eventually(
        lambda: "Suspended" in k("get", "job", "later", "-o", "jsonpath={.status.conditions[*].type}"),
        "the Job has the Suspended condition",
    )
    assert k("get", "pods", "-l", "job-name=later", "-o", "name") == ""
    k("patch", "job", "later", "-p", '{"spec":{"suspend":false,"ttlSecondsAfterFinished":1}}')
    eventually(
        lambda: not k.cluster.items(batch.JOBS, namespace=k.name),
        "the Job has finished and is deleted",
        seconds=90,
    )
