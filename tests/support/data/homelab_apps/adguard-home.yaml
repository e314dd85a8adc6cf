apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: adguard-home}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: adguard-home}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: adguard-home}}
  template:
    metadata: {labels: {app: adguard-home}}
    spec:
      hostNetwork: true
      nodeSelector: {node-role.kubernetes.io/control-plane: "true"}
      containers:
      - name: adguard-home
        image: adguard/adguardhome:v0.107.52
        ports:
        - {name: http, containerPort: 3000}
        - {name: dns-tcp, containerPort: 53}
        - {name: dns, containerPort: 53, protocol: UDP}
        readinessProbe: {httpGet: {path: /login.html, port: http}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /login.html, port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /opt/adguardhome/work}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: adguard-home}}
---
apiVersion: v1
kind: Service
metadata: {name: adguard-home}
spec:
  selector: {app: adguard-home}
  ports: [{name: http, port: 3000, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: adguard-home
spec:
  rules:
  - host: adguard-home.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: adguard-home, port: {number: 3000}}}}
