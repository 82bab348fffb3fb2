# Volumes for csi-driver-nfs, whose pods resolve service names. Each claim gets its own directory below /tools.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: forebay
provisioner: nfs.csi.k8s.io
parameters:
  server: forebay.default.svc.cluster.local
  share: /tools
reclaimPolicy: Retain
mountOptions: [nfsvers=4.1, hard, nconnect=4]
---
# The whole export, read-only, for any number of pods.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: tools
spec:
  capacity:
    # Required by Kubernetes, but not enforced.
    storage: 1Ti
  accessModes: [ReadOnlyMany]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ""
  mountOptions: [nfsvers=4.1, hard, nconnect=4, ro]
  csi:
    driver: nfs.csi.k8s.io
    volumeHandle: forebay/tools
    volumeAttributes:
      server: forebay.default.svc.cluster.local
      share: /tools
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: tools
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  volumeName: tools
  resources:
    requests:
      storage: 1Ti
