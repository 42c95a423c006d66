# The fleet monitor on every node. The one node labelled keepstep/monitor=collector also collects the results.
# It needs the Secret keepstep-monitor and a namespace that allows hostNetwork: see docs/deployment/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: keepstep-monitor
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: keepstep-monitor, app.kubernetes.io/component: collector}
  ports:
    - {name: http, port: 29410}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: keepstep-monitor-collector
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: keepstep-monitor, app.kubernetes.io/component: collector}
  template:
    metadata:
      labels: {app.kubernetes.io/name: keepstep-monitor, app.kubernetes.io/component: collector}
    spec:
      nodeSelector: {kubernetes.io/os: linux, keepstep/monitor: collector}
      hostNetwork: true # probe the nodes' own network, not the pod network
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: monitor
          image: registry.example.com/keepstep
          command: [keepstep, monitor]
          args:
            - --bind=$(NODE_IP):29410 # with IPv6: [$(NODE_IP)]:29410
            - --log-dir=/tmp/monitor
            - --node=$(NODE_NAME)
            - --net-address=$(NODE_IP)
            - --net-port=29420 # UDP 29420 to 29435
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: NODE_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: KEEPSTEP_JOB_TOKEN
              valueFrom: {secretKeyRef: {name: keepstep-monitor, key: token}}
          resources:
            requests: {cpu: 500m, memory: 512Mi} # no CPU limit: throttling would distort the delays
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: keepstep-monitor
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: keepstep-monitor, app.kubernetes.io/component: prober}
  template:
    metadata:
      labels: {app.kubernetes.io/name: keepstep-monitor, app.kubernetes.io/component: prober}
    spec:
      nodeSelector: {kubernetes.io/os: linux}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - {key: keepstep/monitor, operator: NotIn, values: [collector]}
      hostNetwork: true # probe the nodes' own network, not the pod network
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: monitor
          image: registry.example.com/keepstep
          command: [keepstep, monitor]
          args:
            - --join=keepstep-monitor:29410
            - --node=$(NODE_NAME)
            - --net-address=$(NODE_IP)
            - --net-port=29420 # UDP 29420 to 29435
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: NODE_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: KEEPSTEP_JOB_TOKEN
              valueFrom: {secretKeyRef: {name: keepstep-monitor, key: token}}
          resources:
            requests: {cpu: 100m, memory: 256Mi} # no CPU limit: throttling would distort the delays
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {}}
