# A job for the service of service.yaml. Edit the image, the command, the resources and these numbers:
#   4 pods            parallelism, completions and --nnodes
#   2 GPUs per pod    nvidia.com/gpu and --nproc-per-node
# To rename the job, replace every "train" that is a whole value.
apiVersion: v1
kind: Service  # gives the first pod a host name, for MASTER_ADDR
metadata:
  name: train
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {batch.kubernetes.io/job-name: train}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: train
spec:
  completionMode: Indexed
  parallelism: 4
  completions: 4
  backoffLimit: 0
  template:
    spec:
      subdomain: train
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
        - --master-addr=$(GRADSUM_JOB)-0.$(GRADSUM_JOB)
        - --
        - python
        - train.py
        env:
        - name: GRADSUM_JOB  # keeps the workers of two jobs apart
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
        - {name: GRADSUM_COORDINATOR, value: "gradsum-coordinator"}
        - {name: GRADSUM_KEYS, value: /keys}
        resources:
          # For each GPU: 4 cores, and 1 GiB of staging beside the script's memory.
          # Eight GPUs: 32 cores and 128Gi, with eight shards on each server.
          requests: {cpu: "8", memory: 32Gi}
          limits: {nvidia.com/gpu: "2"}
        volumeMounts:
        - {name: keys, mountPath: /keys, readOnly: true}
        - {name: allowed, mountPath: /keys/allowed, readOnly: true}
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - name: shm  # for data loaders and NCCL; counts as memory of the pod
        emptyDir: {medium: Memory, sizeLimit: 8Gi}
      - name: keys
        secret:
          secretName: gradsum-keys
          defaultMode: 0440
          items: [{key: worker.secret, path: worker.secret}]
      - name: allowed
        configMap: {name: gradsum-allowed}
