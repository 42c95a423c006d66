spec:
  runtimeClassName: nvidia
  securityContext: {supplementalGroups: [2000]}
  volumes:
  - {name: settings, configMap: {name: gpt, defaultMode: 0440}}
  - {name: data, persistentVolumeClaim: {claimName: data}}
  - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
  containers:
  - name: node
    env: [{name: RATE, value: 1e-3}, {name: CONFIRM, value: y}]
    volumeMounts: [{name: settings, mountPath: /etc/gpt}, {name: data, mountPath: /data}]
---
spec:
  nodeSelector: {pool: system}
  containers: [{name: controller, resources: {limits: {memory: 2Gi}}}]
