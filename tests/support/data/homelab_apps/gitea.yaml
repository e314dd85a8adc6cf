apiVersion: apps/v1
kind: StatefulSet
metadata: {name: gitea}
spec:
  serviceName: gitea
  selector: {matchLabels: {app: gitea}}
  template:
    metadata: {labels: {app: gitea}}
    spec:
      securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
      containers:
      - name: gitea
        image: gitea/gitea:1.22-rootless
        ports:
        - {name: http, containerPort: 3000}
        - {name: ssh, containerPort: 2222}
        readinessProbe: {httpGet: {path: /api/healthz, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /api/healthz, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /var/lib/gitea}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: gitea}
spec:
  selector: {app: gitea}
  ports: [{name: http, port: 3000, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: gitea
spec:
  ingressClassName: traefik
  rules:
  - host: gitea.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: gitea, port: {number: 3000}}}}
---
apiVersion: v1
kind: Service
metadata: {name: gitea-ssh}
spec:
  type: LoadBalancer
  selector: {app: gitea}
  ports: [{port: 2222}]
