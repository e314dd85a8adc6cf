"""Helpers that write static pod manifests and check which pods run."""

from edgekube.host.runtime.base import ContainerPhase

POD = """
apiVersion: v1
kind: Pod
metadata:
  name: web
  labels: {app: web}
spec:
  priorityClassName: system-node-critical
  containers:
  - name: main
    image: fake/sleep
    resources: {requests: {cpu: 0.5}}
    ports: [{containerPort: 80, hostPort: 8080}]
"""


def write(harness, name, text=POD):
    folder = harness.folder / "manifests"
    folder.mkdir(exist_ok=True)
    fresh = folder / f".{name}"
    fresh.write_text(text)
    fresh.rename(folder / name)
    return folder / name


async def runs(harness, count=1):
    await harness.until(
        lambda: [i.phase for i in harness.containers()].count(ContainerPhase.RUNNING) == count
    )
