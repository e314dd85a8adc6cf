apiVersion: v1
kind: PersistentVolume
metadata: {name: {{ .Release.Name }}}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  mountOptions: [nfsvers=3, nolock, noatime]
  nfs: {{ toJson .Values.nfs }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: {{ .Release.Name }}}
spec:
  storageClassName: ""
  volumeName: {{ .Release.Name }}
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: {{ .Release.Name }}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: library
    image: {{ .Values.image }}
    command: [sh, -c, "echo film > /data/a; grep /data /proc/mounts; echo done; sleep 9999"]
    volumeMounts: [{name: data, mountPath: /data, subPath: films}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: {{ .Release.Name }}}}]
