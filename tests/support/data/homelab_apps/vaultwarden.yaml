apiVersion: apps/v1
kind: StatefulSet
metadata: {name: vaultwarden}
spec:
  serviceName: vaultwarden
  selector: {matchLabels: {app: vaultwarden}}
  template:
    metadata: {labels: {app: vaultwarden}}
    spec:
      containers:
      - name: vaultwarden
        image: vaultwarden/server:1.32.5
        envFrom: [{secretRef: {name: vaultwarden}}]
        ports:
        - {name: http, containerPort: 80}
        readinessProbe: {httpGet: {path: /alive, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /alive, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /data}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Service
metadata: {name: vaultwarden}
spec:
  selector: {app: vaultwarden}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: vaultwarden
  annotations:
    traefik.ingress.kubernetes.io/router.entrypoints: websecure
    traefik.ingress.kubernetes.io/router.tls: "true"
spec:
  ingressClassName: traefik
  rules:
  - host: vaultwarden.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: vaultwarden, port: {number: 80}}}}
---
apiVersion: v1
kind: Secret
metadata: {name: vaultwarden}
stringData: {ADMIN_TOKEN: change-me}
