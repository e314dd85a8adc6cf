# The CA Pebble, and a pod in which the tests run the ACME client lego.
apiVersion: v1
kind: ConfigMap
metadata: {name: pebble}
data:
  settings.json: |
    {"pebble": {
      "listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
      "certificate": "/tls/tls.crt", "privateKey": "/tls/tls.key"
    }}
---
apiVersion: v1
kind: Service
metadata: {name: pebble}
spec:
  type: NodePort
  selector: {app: pebble}
  ports: [{name: acme, port: 14000}, {name: management, port: 15000, nodePort: 31500}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pebble}
spec:
  selector: {matchLabels: {app: pebble}}
  template:
    metadata: {labels: {app: pebble}}
    spec:
      nodeSelector: {kubernetes.io/hostname: node1}
      containers:
        - name: pebble
          image: registry.test/automation:1
          command: [pebble, -config, /settings/settings.json]
          env:
            - {name: PEBBLE_VA_NOSLEEP, value: "1"}
            - {name: PEBBLE_WFE_NONCEREJECT, value: "0"}
          readinessProbe: {tcpSocket: {port: 14000}}
          volumeMounts: [{name: settings, mountPath: /settings}, {name: tls, mountPath: /tls}]
      volumes: [{name: settings, configMap: {name: pebble}}, {name: tls, secret: {secretName: pebble}}]
---
apiVersion: v1
kind: Service
metadata: {name: solver}
spec:
  selector: {app: solver}
  ports: [{name: http, port: 8089}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: solver}
spec:
  selector: {matchLabels: {app: solver}}
  template:
    metadata: {labels: {app: solver}}
    spec:
      nodeSelector: {kubernetes.io/hostname: node1}
      containers:
        - name: solver
          image: registry.test/automation:1
          command: [busybox, httpd, -f, -p, "8089", -h, /www]
          env: [{name: LEGO_CA_CERTIFICATES, value: /tls/ca.crt}]
          volumeMounts: [{name: www, mountPath: /www}, {name: tls, mountPath: /tls}]
      volumes: [{name: www, emptyDir: {}}, {name: tls, secret: {secretName: pebble}}]
