# A job on 4 machines of eight GPUs, for an unmodified torchrun script. Each pod runs its own servers,
# and the first one the coordinator, so it needs only the keys (see service.yaml). Edit the image,
# the command, the resources, and the 4 in parallelism, completions and --nnodes. To rename the job,
# replace every "train" that is a whole value.
#   cores    one for each GPU, and four for each server, up to 16 servers: 8 + 64
#   memory   1 GiB of staging for each GPU, and 8 bytes for each parameter, divided by the pods, for
#            the servers: 8 + 15 GiB for 8B parameters. The rest is for the script and /dev/shm.
# The relays stand by. A job that uses them, as with compression, needs two more copies of its
# gradients in each pod.
apiVersion: v1
kind: Service  # gives the first pod a host name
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
        - run
        - --nnodes=4
        - --nproc-per-node=8
        - --node-rank=$(JOB_COMPLETION_INDEX)
        - --master-addr=$(GRADSUM_JOB)-0.$(GRADSUM_JOB)
        - train.py
        env:
        - name: GRADSUM_JOB
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/job-name']"}}
        - {name: GRADSUM_KEYS, value: /keys}
        resources:
          requests: {cpu: "72", memory: 256Gi}
          limits: {nvidia.com/gpu: "8"}
        volumeMounts:
        - {name: keys, mountPath: /keys, readOnly: true}
        - {name: allowed, mountPath: /keys/allowed, readOnly: true}
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - name: shm  # for data loaders and NCCL; counts as memory of the pod
        emptyDir: {medium: Memory, sizeLimit: 32Gi}
      - name: keys
        secret:
          secretName: gradsum-keys
          defaultMode: 0440
          items:
          - {key: coordinator.secret, path: coordinator.secret}
          - {key: server.secret, path: server.secret}
          - {key: worker.secret, path: worker.secret}
      - name: allowed
        configMap: {name: gradsum-allowed}
