apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: jellyfin}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: jellyfin}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: jellyfin}}
  template:
    metadata: {labels: {app: jellyfin}}
    spec:
      securityContext: {runAsUser: 1000, supplementalGroups: [44]}
      dnsPolicy: Default
      containers:
      - name: jellyfin
        image: jellyfin/jellyfin:10.10.3
        ports:
        - {name: http, containerPort: 8096}
        readinessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /health, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /config}
        - {name: cache, mountPath: /cache}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: jellyfin}}
      - {name: cache, emptyDir: {medium: Memory, sizeLimit: 256Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: jellyfin}
spec:
  selector: {app: jellyfin}
  ports: [{name: http, port: 8096, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: jellyfin
spec:
  ingressClassName: traefik
  rules:
  - host: jellyfin.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: jellyfin, port: {number: 8096}}}}
