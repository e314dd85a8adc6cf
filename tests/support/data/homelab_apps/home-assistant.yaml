apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: home-assistant}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: home-assistant}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: home-assistant}}
  template:
    metadata: {labels: {app: home-assistant}}
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
      - name: home-assistant
        image: ghcr.io/home-assistant/home-assistant:stable
        securityContext: {capabilities: {add: [NET_ADMIN, NET_RAW]}}
        ports:
        - {name: http, containerPort: 8123}
        readinessProbe: {tcpSocket: {port: http}, timeoutSeconds: 5}
        livenessProbe: {tcpSocket: {port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /config}
        - {name: localtime, mountPath: /etc/localtime, readOnly: true}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: home-assistant}}
      - {name: localtime, hostPath: {path: /etc/localtime}}
---
apiVersion: v1
kind: Service
metadata: {name: home-assistant}
spec:
  selector: {app: home-assistant}
  ports: [{name: http, port: 8123, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: home-assistant
  annotations:
    traefik.ingress.kubernetes.io/router.entrypoints: web
spec:
  ingressClassName: traefik
  rules:
  - host: home-assistant.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: home-assistant, port: {number: 8123}}}}
