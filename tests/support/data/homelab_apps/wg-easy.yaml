apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: wg-easy}
spec: {accessModes: [ReadWriteOnce], storageClassName: local-path, resources: {requests: {storage: 1Gi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: wg-easy}
spec:
  strategy: {type: Recreate}
  selector: {matchLabels: {app: wg-easy}}
  template:
    metadata: {labels: {app: wg-easy}}
    spec:
      securityContext: {sysctls: [{name: net.ipv4.ip_forward, value: "1"}]}
      containers:
      - name: wg-easy
        image: ghcr.io/wg-easy/wg-easy:14
        env:
        - {name: WG_HOST, value: "vpn.example.com"}
        securityContext: {capabilities: {add: [NET_ADMIN]}}
        ports:
        - {name: http, containerPort: 51821}
        - {name: wireguard, containerPort: 51820, hostPort: 51820, protocol: UDP}
        readinessProbe: {tcpSocket: {port: http}, timeoutSeconds: 5}
        livenessProbe: {tcpSocket: {port: http}, timeoutSeconds: 5, initialDelaySeconds: 60}
        volumeMounts:
        - {name: data, mountPath: /etc/wireguard}
      volumes:
      - {name: data, persistentVolumeClaim: {claimName: wg-easy}}
---
apiVersion: v1
kind: Service
metadata: {name: wg-easy}
spec:
  selector: {app: wg-easy}
  ports: [{name: http, port: 51821, targetPort: http}]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: wg-easy
spec:
  ingressClassName: traefik
  rules:
  - host: wg-easy.home.arpa
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: wg-easy, port: {number: 51821}}}}
