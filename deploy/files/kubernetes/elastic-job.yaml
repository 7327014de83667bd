# A job for the service of service.yaml that outlives its pods. Each pod is one elastic node: if a
# worker fails, its launcher restarts the pod's workers; if the pod is lost, Kubernetes replaces it.
# The other pods go on meanwhile. Needs Kubernetes 1.31.
# Edit the image, the command, the resources, the storage and these numbers:
#   4 pods            parallelism and --nnodes; maxFailedIndexes is one less, and completions twice as many
#   2 GPUs per pod    nvidia.com/gpu and --nproc-per-node
# No pod connects to another one.
apiVersion: v1
kind: PersistentVolumeClaim  # for the checkpoint and the final model
metadata:
  name: finetune
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 20Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: finetune
spec:
  completionMode: Indexed
  parallelism: 4
  # A further index joins in place of one that has spent its retries. Kubernetes fails a Job whose
  # indexes have all ended before it looks at successPolicy, so some must always be left.
  completions: 8
  backoffLimitPerIndex: 3
  maxFailedIndexes: 3
  podReplacementPolicy: Failed  # a pod's ranks are free only when it has exited
  podFailurePolicy:
    rules:
    - action: FailJob  # no leader has finished, and the restarts are spent
      onExitCodes: {containerName: worker, operator: In, values: [73]}
    - action: Ignore  # preemptions and drains do not count as failures
      onPodConditions: [{type: DisruptionTarget, status: "True"}]
    - action: Ignore  # nor does a pod that has left the job after SIGTERM; 6 (unsaved) counts
      onExitCodes: {containerName: worker, operator: In, values: [143]}
  successPolicy:
    rules: [{succeededCount: 1}]  # a pod exits with 0 only after the leader has finished
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1900  # to finish a step and save: above stall_timeout
      securityContext: {fsGroup: 1000}
      containers:
      - name: worker
        image: registry.example/my-training:latest
        command:
        - gradsum
        - launch
        - --nnodes=4
        - --nproc-per-node=2
        - --min-workers=2
        - --max-restarts=10
        - --unsaved-exit-code=73
        - --
        - python
        - -m
        - gradsum.examples.elastic_finetune
        - --autosave
        - --output=/output
        env:
        - name: GRADSUM_JOB  # keeps the workers of two jobs apart
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
        - {name: GRADSUM_COORDINATOR, value: "gradsum-coordinator"}
        - {name: GRADSUM_KEYS, value: /keys}
        - {name: HF_HOME, value: /output/cache}  # a new pod downloads nothing
        resources:
          # For each GPU: 4 cores, and 1 GiB of staging beside the script's memory.
          # Eight GPUs: 32 cores and 128Gi, with eight shards on each server.
          requests: {cpu: "8", memory: 32Gi}
          limits: {nvidia.com/gpu: "2"}
        volumeMounts:
        - {name: keys, mountPath: /keys, readOnly: true}
        - {name: allowed, mountPath: /keys/allowed, readOnly: true}
        - {name: shm, mountPath: /dev/shm}
        - {name: output, mountPath: /output}
      volumes:
      - name: output
        persistentVolumeClaim: {claimName: finetune}
      - name: shm  # for data loaders and NCCL; counts as memory of the pod
        emptyDir: {medium: Memory, sizeLimit: 8Gi}
      - name: keys
        secret:
          secretName: gradsum-keys
          defaultMode: 0440
          items: [{key: worker.secret, path: worker.secret}]
      - name: allowed
        configMap: {name: gradsum-allowed}
