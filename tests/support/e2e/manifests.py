"""Manifests that the end-to-end tests apply."""

import sys
from pathlib import Path

from edgekube.lab.demo import IMAGE
from tests.support.paths import REPO_ROOT

IDLE_COMMAND = ("sh", "-c", "trap exit TERM; sleep 3600 & wait")
"""A command that runs until SIGTERM and then exits immediately. A plain `sleep` ignores SIGTERM as PID 1."""

WEB = f"""
apiVersion: v1
kind: ConfigMap
metadata: {{name: web}}
data: {{greeting: hello}}
---
apiVersion: v1
kind: Secret
metadata: {{name: web}}
stringData: {{password: open-sesame}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web, labels: {{app: web}}}}
spec:
  replicas: 2
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      initContainers:
      - name: prepare
        image: {IMAGE}
        command: [sh, -c, 'mkdir -p /www/x && echo "$GREETING from $HOSTNAME" > /www/index.html']
        env:
        - {{name: GREETING, valueFrom: {{configMapKeyRef: {{name: web, key: greeting}}}}}}
        volumeMounts: [{{name: www, mountPath: /www}}]
      containers:
      - name: web
        image: {IMAGE}
        command: [sh, -c, 'echo started; echo oops >&2; exec httpd -f -v -p 8080 -h /www']
        ports: [{{name: http, containerPort: 8080}}]
        envFrom: [{{secretRef: {{name: web}}}}]
        readinessProbe: {{httpGet: {{path: /, port: http}}, periodSeconds: 1}}
        resources: {{requests: {{cpu: 50m}}, limits: {{memory: 64Mi, cpu: 500m}}}}
        volumeMounts:
        - {{name: www, mountPath: /www}}
        - {{name: conf, mountPath: /etc/web}}
      volumes:
      - {{name: www, emptyDir: {{}}}}
      - {{name: conf, configMap: {{name: web}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  selector: {{app: web}}
  ports: [{{name: http, port: 80, targetPort: http}}]
"""


def sleeper(name: str, *, command: str = "exec sleep 100000", extra: str = "") -> str:
    """Return a Pod that runs a shell command. `extra` is appended to its container as YAML lines."""
    return f"""
apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{app: {name}}}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: {IMAGE}
    command: [sh, -c, {command!r}]
{extra}"""


def plugin(kind: str, name: str) -> str:
    """Return a privileged Pod named `plugin` that runs a program from plugin_programs.py.

    The pod mounts the node's Python installation.
    """
    this_file = Path(__file__).resolve()
    folders = {
        "/usr",
        "/lib",
        "/lib64",
        "/sbin",
        "/var/log",
        sys.prefix,
        sys.base_prefix,
        str(REPO_ROOT.resolve()),
    }
    host_paths = dict(enumerate(sorted(each for each in folders if Path(each).exists())))
    return f"""
apiVersion: v1
kind: Pod
metadata: {{name: plugin}}
spec:
  hostNetwork: true
  containers:
  - name: main
    image: {IMAGE}
    command: [{sys.executable}, {this_file.with_name("plugin_programs.py")}, {kind}, {name}]
    env: [{{name: PATH, value: "/usr/bin:/usr/sbin"}}]
    securityContext: {{privileged: true}}
    volumeMounts: [{"".join(f"{{name: v{n}, mountPath: {path}}}, " for n, path in host_paths.items())}
      {{name: cdi, mountPath: /var/run/cdi}},
      {{name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}}]
  volumes: [{"".join(f"{{name: v{n}, hostPath: {{path: {path}}}}}, " for n, path in host_paths.items())}
    {{name: cdi, hostPath: {{path: /var/run/cdi, type: DirectoryOrCreate}}}},
    {{name: kubelet, hostPath: {{path: /var/lib/kubelet, type: Directory}}}}]
"""


def volume_user(name: str, source: str, *, mount: str = "", command: str = IDLE_COMMAND[2]) -> str:
    """Return a Pod with a volume at /data."""
    extra = (
        f"    volumeMounts: [{{name: data, mountPath: /data, {mount}}}]\n"
        f"  volumes: [{{name: data, {source}}}]\n"
    )
    return sleeper(name, command=command, extra=extra)


def claimed_volume(name: str, source: str, *, mode: str = "ReadWriteOnce") -> str:
    """Return a PersistentVolume and a claim that is bound to it, both with the given name."""
    return f"""
apiVersion: v1
kind: PersistentVolume
metadata: {{name: {name}}}
spec: {{capacity: {{storage: 1Gi}}, accessModes: [{mode}], {source}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: {name}}}
spec: {{storageClassName: "", volumeName: {name}, accessModes: [{mode}], resources: {{requests: {{storage: 1Gi}}}}}}
"""  # noqa: E501


def node_web(listen: str = "[::]:8080") -> str:
    """Return a DaemonSet that runs a web server on every node.

    The server responds with the node's name. At /cgi-bin/who it adds the client's address. By default it
    listens on both IP families. Port 9000 is a TCP echo server.
    """
    return f"""
apiVersion: apps/v1
kind: DaemonSet
metadata: {{name: web}}
spec:
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: web
        image: {IMAGE}
        command:
        - sh
        - -c
        - |
          mkdir -p /www/cgi-bin
          echo $NODE > /www/index.html
          printf '#!/bin/sh\\necho\\necho $NODE $REMOTE_ADDR\\n' > /www/cgi-bin/who
          chmod 755 /www/cgi-bin/who
          nc -ll -p 9000 -e cat &
          exec httpd -f -p '{listen}' -h /www
        env: [{{name: NODE, valueFrom: {{fieldRef: {{fieldPath: spec.nodeName}}}}}}]
        ports: [{{name: http, containerPort: 8080}}]
        readinessProbe: {{httpGet: {{path: /, port: http}}, periodSeconds: 1}}
        livenessProbe: {{tcpSocket: {{port: http}}}}
"""


NODE_WEB = node_web()
