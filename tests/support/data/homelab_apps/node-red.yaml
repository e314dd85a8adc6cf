apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: node-red}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: node-red}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: node-red}}
  template:
    metadata: {labels: {app: node-red}}
    spec:
      securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
      containers:
      - name: node-red
        image: nodered/node-red:4.0.5
        env:
        - {name: TZ, value: "Europe/Berlin"}
        ports:
        - {name: http, containerPort: 1880}
        readinessProbe: {httpGet: {path: /, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /data}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: node-red}}
---
apiVersion: v1
kind: Service
metadata: {name: node-red}
spec:
  selector: {app: node-red}
  ports: [{name: http, port: 1880, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: node-red
  annotations:
    kubernetes.io/ingress.class: traefik
spec:
  rules:
  - host: node-red.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: node-red, port: {number: 1880}}}}
