# Pi-hole. Set your router's DNS server to the address that `kubectl get service pihole-dns` shows.
# The admin page is at http://NODE:31080/admin, where NODE is the address of any node.
apiVersion: v1
kind: Secret
metadata:
  name: pihole
stringData:
  password: change-me
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: pihole
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 1Gi
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: pihole
spec:
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app: pihole
  template:
    metadata:
      labels:
        app: pihole
    spec:
      containers:
        - name: pihole
          image: docker.io/pihole/pihole:2025.11.1
          ports:
            - name: http
              containerPort: 80
            - name: dns
              containerPort: 53
              protocol: UDP
            - name: dns-tcp
              containerPort: 53
              protocol: TCP
          env:
            - name: TZ
              value: Europe/Berlin
            - name: FTLCONF_webserver_api_password
              valueFrom:
                secretKeyRef:
                  name: pihole
                  key: password
            - name: FTLCONF_dns_listeningMode # Queries come from outside the pod's subnet.
              value: all
            - name: FTLCONF_dns_upstreams
              value: 9.9.9.9;149.112.112.112
          startupProbe:
            httpGet:
              path: /admin/
              port: http
            periodSeconds: 3
            failureThreshold: 60
          livenessProbe:
            tcpSocket:
              port: dns-tcp
            periodSeconds: 30
          resources:
            requests:
              cpu: 50m
              memory: 100Mi
            limits:
              memory: 400Mi
          volumeMounts:
            - name: config
              mountPath: /etc/pihole
      volumes:
        - name: config
          persistentVolumeClaim:
            claimName: pihole
---
apiVersion: v1
kind: Service
metadata:
  name: pihole-dns
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local # Preserve client addresses for Pi-hole's statistics.
  selector:
    app: pihole
  ports:
    - name: dns
      port: 53
      targetPort: dns
      protocol: UDP
    - name: dns-tcp
      port: 53
      targetPort: dns-tcp
      protocol: TCP
---
apiVersion: v1
kind: Service
metadata:
  name: pihole-web
spec:
  type: NodePort
  selector:
    app: pihole
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 31080
