# A Kubeflow Trainer v2 job on two nodes, with a third as a spare.
# It needs the Secret keepstep-token: see docs/deployment/kubernetes.md.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: keepstep
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy:
    numNodes: 1
    torch: {} # sets the PET_ variables, which keepstep run reads as torchrun does
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              backoffLimit: 20 # pod failures in the whole job; each failed pod is re-created
              template:
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 300 # time to migrate the ranks of an evicted pod
                  automountServiceAccountToken: false
                  enableServiceLinks: false
                  shareProcessNamespace: true # the pause container then reaps the children of killed workers
                  securityContext:
                    runAsNonRoot: true
                    runAsUser: 1000
                    runAsGroup: 1000
                    seccompProfile: {type: RuntimeDefault}
                  containers:
                    - name: node
                      image: registry.example.com/keepstep
                      command:
                        - keepstep
                        - run
                        - --bind=0.0.0.0:$(PET_MASTER_PORT) # the pod's DNS name may not resolve yet
                        - --advertise=$(POD_IP)
                        - --log-dir=/var/lib/keepstep/run
                        - --takeover-timeout=0 # a re-created first pod would be a second controller
                        - --isolation-timeout=1min
                      env:
                        - name: POD_IP
                          valueFrom: {fieldRef: {fieldPath: status.podIP}}
                        - name: KEEPSTEP_JOB_TOKEN
                          valueFrom: {secretKeyRef: {name: keepstep-token, key: token}}
                      securityContext:
                        allowPrivilegeEscalation: false
                        capabilities: {drop: [ALL]}
                      volumeMounts:
                        - {name: state, mountPath: /var/lib/keepstep}
                        - {name: shm, mountPath: /dev/shm}
                  volumes:
                    - {name: state, emptyDir: {}}
                    - {name: shm, emptyDir: {medium: Memory}}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: keepstep, kind: TrainingRuntime}
  trainer:
    image: registry.example.com/train # has Keepstep and train.py
    numNodes: 3 # those beyond --nnodes hold spares
    numProcPerNode: 1
    resourcesPerNode:
      limits: {nvidia.com/gpu: 1}
    args: [--nnodes=2, --spares=1, train.py]
