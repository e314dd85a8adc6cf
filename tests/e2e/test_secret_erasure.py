"""Somebody reads the card of a board that was emptied and had its Secrets replaced."""

import base64
import subprocess

import pytest

from tests.support.e2e.manifests import IMAGE
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.timeout(240),
    pytest.mark.attack("stolen board", "has old Secrets on its card"),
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


def holders(folder, values):
    """Files in which one of the values is, as it is or in base64."""
    forms = [form for value in values for form in (value, base64.b64encode(value.encode()).decode())]
    words = [word for form in forms for word in ("-e", form)]
    command = ["grep", "--recursive", "--files-with-matches", "--text", "--no-messages", "--fixed-strings"]
    found = subprocess.run([*command, *words, str(folder)], capture_output=True, text=True, check=False)
    return found.stdout.split()


def test_neither_old_nor_deleted_values_are_left(cluster, space, k):
    values = ["first-value-of-" + space, "second-value-of-" + space]
    k("create", "secret", "generic", "login", f"--from-literal=password={values[0]}")
    for value in values:
        k("patch", "secret", "login", "-p", f'{{"stringData": {{"password": "{value}"}}}}')
        k("apply", "-f", "-", stdin=POD)
        k("wait", "--for=condition=Ready", "pod/reader", "--timeout=60s")
        assert holders(cluster.options.data_dir / "agent", [value]), "an offline start needs it"
        k("delete", "pod", "reader")
    k("delete", "secret", "login")
    eventually(lambda: not holders(cluster.options.data_dir, values), "no value is on the disk")
