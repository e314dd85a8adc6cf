apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: nextcloud}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: nextcloud}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: nextcloud}}
  template:
    metadata: {labels: {app: nextcloud}}
    spec:
      containers:
      - name: nextcloud
        image: nextcloud:30-apache
        env:
        - {name: SQLITE_DATABASE, value: "nextcloud"}
        - {name: NEXTCLOUD_TRUSTED_DOMAINS, value: "nextcloud.home.arpa"}
        ports:
        - {name: http, containerPort: 80}
        readinessProbe: {httpGet: {path: /status.php, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /status.php, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /var/www/html, subPath: html}
        - {name: data, mountPath: /var/www/html/data, subPath: data}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: nextcloud}}
---
apiVersion: v1
kind: Service
metadata: {name: nextcloud}
spec:
  selector: {app: nextcloud}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: nextcloud
  annotations:
    nginx.ingress.kubernetes.io/proxy-body-size: 4G
    nginx.ingress.kubernetes.io/proxy-read-timeout: "3600"
spec:
  rules:
  - host: nextcloud.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: nextcloud, port: {number: 80}}}}
