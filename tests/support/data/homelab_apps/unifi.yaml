apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: unifi}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: unifi}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: unifi}}
  template:
    metadata: {labels: {app: unifi}}
    spec:
      containers:
      - name: unifi
        image: jacobalberty/unifi:v8.6.9
        ports:
        - {name: https, containerPort: 8443}
        - {name: inform, containerPort: 8080}
        - {name: stun, containerPort: 3478, protocol: UDP}
        readinessProbe: {httpGet: {path: /status, port: https, scheme: HTTPS}, timeoutSeconds: 5}
        livenessProbe: {httpGet: {path: /status, port: https, scheme: HTTPS}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /unifi}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: unifi}}
---
apiVersion: v1
kind: Service
metadata: {name: unifi}
spec:
  selector: {app: unifi}
  ports: [{name: https, port: 8443, targetPort: https}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: unifi
spec:
  ingressClassName: traefik
  rules:
  - host: unifi.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: unifi, port: {number: 8443}}}}
---
apiVersion: v1
kind: Service
metadata: {name: unifi-devices}
spec:
  type: LoadBalancer
  selector: {app: unifi}
  ports: [{name: inform, port: 8080}, {name: stun, port: 3478, protocol: UDP}]
