apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: grafana}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: grafana}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: grafana}}
  template:
    metadata: {labels: {app: grafana}}
    spec:
      securityContext: {runAsUser: 472, runAsGroup: 472, fsGroup: 472}
      containers:
      - name: grafana
        image: grafana/grafana:11.3.0
        resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 512Mi}}
        ports:
        - {name: http, containerPort: 3000}
        readinessProbe: {httpGet: {path: /api/health, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /api/health, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /var/lib/grafana}
        - {name: config, mountPath: /etc/grafana/grafana.ini, subPath: grafana.ini}
        - {name: ldap, mountPath: /etc/grafana/ldap, subPath: ldap}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: grafana}}
      - {name: config, configMap: {name: grafana}}
      - {name: ldap, secret: {secretName: grafana-ldap, optional: true}}
---
apiVersion: v1
kind: Service
metadata: {name: grafana}
spec:
  selector: {app: grafana}
  ports: [{name: http, port: 3000, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: grafana
spec:
  ingressClassName: traefik
  rules:
  - host: grafana.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: grafana, port: {number: 3000}}}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: grafana}
data:
  grafana.ini: |
    [server]
    domain = grafana.home.arpa
