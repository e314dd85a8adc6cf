"""Measures how much probes are delayed while the agent serves logs, cp, exec, pulls and lists.

Run it as root with `python tests/benchmarks/probe_delay.py [seconds per workload]`. The benchmark only prints
its results.
"""

import itertools
import os
import random
import subprocess
import sys
import tempfile
import time
from datetime import datetime
from pathlib import Path

from edgekube.host.runtime.image_archive import write_archive
from edgekube.install.local import sandbox
from edgekube.lab import demo
from tests.benchmarks.sandboxed_cluster import cluster, load_summary, percentiles

PODS = f"""
apiVersion: v1
kind: Pod
metadata: {{name: web}}
spec:
  containers:
  - name: chatty
    image: {demo.IMAGE}
    command: [sh, -c, 'head -c 20000000 /dev/urandom > /big; for i in $(seq 40000); do echo a line of the output $i; echo an error of that line $i >&2; done; sleep 9999']
  - name: probed
    image: {demo.IMAGE}
    command: [sh, -c, 'exec httpd -f -v -p 8080 -h /etc']
    readinessProbe: {{httpGet: {{path: /hostname, port: 8080}}, periodSeconds: 1}}
"""  # noqa: E501
REGISTRY = "version: 0.1\nstorage: {inmemory: {}}\nhttp: {addr: '127.0.0.1:5000'}\n"


def measure(options, seconds):
    folder = options.data_dir
    machine = sandbox.find(options.run_dir, options.name)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    env = os.environ | {"KUBECONFIG": str(folder / "server/admin.kubeconfig"), "PATH": path}

    def sh(line, **kwargs):
        return subprocess.run(
            line, shell=True, env=env, cwd=folder, check=True, stdout=subprocess.PIPE, text=True, **kwargs
        ).stdout

    inside = " ".join(sandbox.enter(machine, ()))
    podman = f"{inside} podman --url unix:///run/edgekube-node/podman.sock"
    (folder / "registry.yaml").write_text(REGISTRY)
    sh(f"{inside} docker-registry serve {folder}/registry.yaml >/dev/null 2>&1 &")
    sh("kubectl apply -f - && kubectl wait --for=condition=Ready pod/web --timeout=120s", input=PODS)
    image = "127.0.0.1:5000/big:1"
    files = {"big": random.randbytes(30 << 20)}
    write_archive(folder / "big.tar", image, binary=Path("/bin/busybox"), applets=("true",), files=files)
    sh(f"{podman} load -q -i {folder}/big.tar && {podman} push -q --tls-verify=false {image}")
    loads = {
        "nothing": "sleep 1",
        "logs, 2 MB": "kubectl logs web -c chatty",
        "cp, 20 MB": "kubectl cp -c chatty web:big big",
        "exec": "kubectl exec web -c chatty -- true",
        "pull, 30 MB": f"{podman} images -q {image} | xargs -r {podman} rmi -f;"
        f" kubectl run big --image={image} --restart=Never -- true;"
        " kubectl wait --for=jsonpath={.status.phase}=Succeeded pod/big --timeout=120s && kubectl delete "
        "pod big",
        "lists": "kubectl get --raw /api/v1/nodes/edge1/proxy/logs/containers/; kubectl get all -A",
    }
    print(f"deviation of the probe interval from one second ({load_summary()})")
    for name, line in loads.items():
        start = time.time()
        runs = 0
        while time.time() < start + seconds:
            sh(line)
            runs += 1
        each = (time.time() - start) / runs
        lines = sh("kubectl logs web -c probed --timestamps").splitlines()
        times = [at for text in lines if (at := datetime.fromisoformat(text.split()[0]).timestamp()) > start]
        print(
            f"{name:<12} {each:5.2f} s each  "
            f"{percentiles([abs(b - a - 1) for a, b in itertools.pairwise(times)])}"
        )


if __name__ == "__main__":
    with tempfile.NamedTemporaryFile("w", buffering=1) as registries:
        registries.write("mirrors: {'127.0.0.1:5000': {endpoint: ['http://127.0.0.1:5000']}}\n")
        with cluster(settings={"private-registry": registries.name}) as running:
            measure(running, float(sys.argv[1]) if sys.argv[1:] else 20.0)
