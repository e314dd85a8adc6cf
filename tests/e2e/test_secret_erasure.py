"""Checks that replaced and deleted Secret values cannot be read from a stolen SD card."""

import base64
import subprocess

import pytest

from edgekube.api.kinds import core_v1 as core
from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(240),
    pytest.mark.attack("stolen board", "recovers old Secret values from its SD card"),
]

POD = f"""
apiVersion: v1
kind: Pod
metadata: {{name: reader}}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{{name: s, secret: {{secretName: login}}}}]
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, "exec sleep 10000"]
    args: ["$(PASSWORD)"]
    env: [{{name: PASSWORD, valueFrom: {{secretKeyRef: {{name: login, key: password}}}}}}]
    volumeMounts: [{{name: s, mountPath: /s}}]
"""


def files_containing(folder, values):
    """Return the files that contain any of the values, in plain text or in base64."""
    forms = [form for value in values for form in (value, base64.b64encode(value.encode()).decode())]
    patterns = [word for form in forms for word in ("-e", form)]
    command = ["grep", "--recursive", "--files-with-matches", "--text", "--no-messages", "--fixed-strings"]
    found = subprocess.run([*command, *patterns, str(folder)], capture_output=True, text=True, check=False)
    return found.stdout.split()


def test_replaced_and_deleted_secret_values_are_erased_from_disk(cluster, namespace_name, k):
    values = ["first-value-of-" + namespace_name, "second-value-of-" + namespace_name]
    k("create", "secret", "generic", "login", f"--from-literal=password={values[0]}")
    for value in values:
        k("patch", "secret", "login", "-p", f'{{"stringData": {{"password": "{value}"}}}}')
        k.create(POD)
        k.wait_for_pod("reader")
        assert files_containing(cluster.options.data_dir / "agent", [value]), (
            "the agent must store the Secret to start the pod offline"
        )
        k.delete(core.PODS, "reader")
    k("delete", "secret", "login")
    eventually(
        lambda: not files_containing(cluster.options.data_dir, values), "no Secret value is left on disk"
    )
