# One job with a coordinator and servers of its own; all exit with the workers. Needs JobSet, and the
# Secret gradsum-keys (see service.yaml). Edit the images, the command and the numbers: 4 workers is
# in four places, 2 servers in three. The coordinator's address begins with the name of the JobSet.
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
              - --bind=$(POD_IP):7700
              - --workers=4
              - --servers=2
              - --journal=/state/journal
              - --port-file=/tmp/address
              env:
              - name: POD_IP
                valueFrom: {fieldRef: {fieldPath: status.podIP}}
              - {name: GRADSUM_KEYS, value: /keys}
              readinessProbe:
                exec: {command: [test, -s, /tmp/address]}
                periodSeconds: 2
              volumeMounts:
              - {name: state, mountPath: /state}
              - {name: keys, mountPath: /keys, readOnly: true}
            volumes:
            - name: state
              emptyDir: {}
            - name: keys
              secret:
                secretName: gradsum-keys
                defaultMode: 0440
                items:
                - {key: coordinator.secret, path: coordinator.secret}
                - {key: server.public, path: allowed/server.public}
                - {key: worker.public, path: allowed/worker.public}
                - {key: admin.public, path: allowed/admin.public}
  - name: server
    dependsOn: [{name: coordinator, status: Ready}]
    template:
      spec:
        parallelism: 2
        completions: 2
        template:
          spec:
            restartPolicy: OnFailure
            securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
            containers:
            - name: server
              image: registry.example/gradsum-server:latest
              args: [server, --port-file=/tmp/address]
              env:
              - name: GRADSUM_BIND
                valueFrom: {fieldRef: {fieldPath: status.podIP}}
              - {name: GRADSUM_COORDINATOR, value: "train-coordinator-0-0.train:7700"}
              - {name: GRADSUM_KEYS, value: /keys}
              readinessProbe:
                exec: {command: [test, -s, /tmp/address]}
                periodSeconds: 2
              resources:
                requests: {cpu: "1", memory: 2Gi}
              volumeMounts:
              - {name: keys, mountPath: /keys, readOnly: true}
            volumes:
            - name: keys
              secret:
                secretName: gradsum-keys
                defaultMode: 0440
                items:
                - {key: server.secret, path: server.secret}
                - {key: coordinator.public, path: allowed/coordinator.public}
                - {key: worker.public, path: allowed/worker.public}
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
            securityContext: {fsGroup: 1000}
            containers:
            - name: worker
              image: registry.example/my-training:latest
              command: [gradsum, launch, --nnodes=4, --nproc-per-node=1, --, python, train.py]
              env:
              - {name: GRADSUM_COORDINATOR, value: "train-coordinator-0-0.train:7700"}
              - {name: GRADSUM_KEYS, value: /keys}
              volumeMounts:
              - {name: keys, mountPath: /keys, readOnly: true}
            volumes:
            - name: keys
              secret:
                secretName: gradsum-keys
                defaultMode: 0440
                items:
                - {key: worker.secret, path: worker.secret}
                - {key: coordinator.public, path: allowed/coordinator.public}
                - {key: server.public, path: allowed/server.public}
                - {key: worker.public, path: allowed/worker.public}
