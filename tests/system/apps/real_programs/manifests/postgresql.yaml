apiVersion: v1
kind: Secret
metadata: {name: postgresql}
stringData: {password: correct-horse}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgresql}
spec:
  serviceName: postgresql
  selector:
    matchLabels: {app: postgresql}
  template:
    metadata:
      labels: {app: postgresql}
    spec:
      nodeSelector: {kubernetes.io/hostname: node1}
      containers:
        - name: postgresql
          image: registry.test/postgresql:1
          env:
            - {name: PGDATA, value: /data/postgresql}
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef: {name: postgresql, key: password}
          readinessProbe:
            exec: {command: [pg_isready]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            limits: {memory: 400Mi}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: socket, mountPath: /run/postgresql}
      volumes:
        - {name: socket, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
---
apiVersion: v1
kind: Service
metadata: {name: postgresql}
spec:
  clusterIP: None
  selector: {app: postgresql}
  ports:
    - port: 5432
