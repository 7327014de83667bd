# One job with a coordinator and servers of its own; all exit with the workers. Needs JobSet, and the
# keys (see service.yaml). Edit the images, the command, the resources and these numbers:
#   4 worker pods     parallelism, completions and --nnodes
#   2 GPUs per pod    nvidia.com/gpu and --nproc-per-node
#   4 servers         parallelism, completions and the coordinator's --servers
# Keep one server for each worker pod: with fewer, a job can be slower than a ring all-reduce.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train
spec:
  network: {enableDNSHostnames: true, publishNotReadyAddresses: true}
  successPolicy: {operator: All, targetReplicatedJobs: [worker]}
  failurePolicy: {maxRestarts: 3}
  replicatedJobs:
  - name: coordinator
    template:
      spec:
        template:
          spec:
            restartPolicy: OnFailure
            securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
            containers:
            - name: coordinator
              image: registry.example/gradsum-server:latest
              args:
              - coordinator
              - --servers=4
              - --journal=/state/journal
              - --port-file=/tmp/address
              env:
              - {name: GRADSUM_KEYS, value: /keys}
              readinessProbe:
                exec: {command: [test, -s, /tmp/address]}
                periodSeconds: 2
              resources:
                requests: {cpu: 500m, memory: 512Mi}
              volumeMounts:
              - {name: state, mountPath: /state}
              - {name: keys, mountPath: /keys, readOnly: true}
              - {name: allowed, mountPath: /keys/allowed, readOnly: true}
            volumes:
            - name: state
              emptyDir: {}
            - name: keys
              secret:
                secretName: gradsum-keys
                defaultMode: 0440
                items: [{key: coordinator.secret, path: coordinator.secret}]
            - name: allowed
              configMap: {name: gradsum-allowed}
  - name: server
    dependsOn: [{name: coordinator, status: Ready}]
    template:
      spec:
        parallelism: 4
        completions: 4
        template:
          spec:
            restartPolicy: OnFailure
            securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
            containers:
            - name: server
              image: registry.example/gradsum-server:latest
              args: [server]
              env:
              - name: GRADSUM_BIND
                valueFrom: {fieldRef: {fieldPath: status.podIP}}
              - name: JOBSET
                valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
              - {name: GRADSUM_COORDINATOR, value: "$(JOBSET)-coordinator-0-0.$(JOBSET)"}
              - {name: GRADSUM_KEYS, value: /keys}
              resources:
                # A job gets a shard for every two cores of the node, or of a cpu limit.
                # Allow 8 bytes for each parameter, divided by the pods.
                # Eight GPUs, 8B parameters: 16 cores and 32Gi.
                requests: {cpu: "2", memory: 8Gi}
              volumeMounts:
              - {name: keys, mountPath: /keys, readOnly: true}
              - {name: allowed, mountPath: /keys/allowed, readOnly: true}
            volumes:
            - name: keys
              secret:
                secretName: gradsum-keys
                defaultMode: 0440
                items: [{key: server.secret, path: server.secret}]
            - name: allowed
              configMap: {name: gradsum-allowed}
  - name: worker
    dependsOn: [{name: server, status: Ready}]
    template:
      spec:
        parallelism: 4
        completions: 4
        backoffLimit: 0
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
              - --master-addr=$(JOBSET)-worker-0-0.$(JOBSET)
              - --
              - python
              - train.py
              env:
              - name: JOBSET
                valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
              - {name: GRADSUM_JOB, value: "$(JOBSET)"}
              - {name: GRADSUM_COORDINATOR, value: "$(JOBSET)-coordinator-0-0.$(JOBSET)"}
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
