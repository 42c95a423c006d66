apiVersion: v1
kind: Pod
metadata:
  name: example
  labels: {since: 2026-01-02}
  annotations: {k8s.v1.cni.cncf.io/networks: rail0}
spec:
  hostNetwork: true
  shareProcessNamespace: null
  tolerations: [{key: pool, operator: Exists}]
  volumes:
  - {name: home, nfs: {server: nfs, path: /}}
  - {name: devices, hostPath: {path: /dev/infiniband}}
  initContainers:
  - {name: daemon, image: daemon, restartPolicy: Always, volumeMounts: [{name: devices, mountPath: /devices}]}
  containers:
  - workingDir: /home
    securityContext: {privileged: true, allowPrivilegeEscalation: true}
    resources: {limits: {memory: 1Gi, rdma/hca: 1}}
    volumeMounts: [{name: home, mountPath: /home}, {name: devices, mountPath: /dev/infiniband}]
