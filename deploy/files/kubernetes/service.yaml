# A long-running service for any number of jobs. First:
#   gradsum keygen keys
#   kubectl create secret generic gradsum-keys --from-file keys
#   kubectl create configmap gradsum-allowed --from-file keys/allowed
# Edit the image, and the number of servers. job.yaml is a job for this service.
# Keep one server for each worker pod: with fewer, a job can be slower than a ring all-reduce.
#
# Mount gradsum-allowed without `items` or `subPath`. Otherwise, running pods do not see that a key
# was added or revoked.
apiVersion: v1
kind: Service
metadata:
  name: gradsum-coordinator
spec:
  selector: {app: gradsum-coordinator}
  ports: [{port: 7700}]
  publishNotReadyAddresses: true  # members have 10 s to come back after a restart
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: gradsum-coordinator
spec:
  replicas: 1
  strategy: {type: Recreate}  # never two coordinators with one journal
  selector:
    matchLabels: {app: gradsum-coordinator}
  template:
    metadata:
      labels: {app: gradsum-coordinator}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
      containers:
      - name: coordinator
        image: registry.example/gradsum-server:latest
        args:
        - coordinator
        - --journal=/state/journal
        - --port-file=/tmp/address
        env:
        - {name: GRADSUM_KEYS, value: /keys}
        ports: [{containerPort: 7700}]
        readinessProbe:  # the port is open; /readyz would wait for a job, and needs --http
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
        persistentVolumeClaim: {claimName: gradsum-journal}
      - name: keys
        secret:
          secretName: gradsum-keys
          defaultMode: 0440
          items: [{key: coordinator.secret, path: coordinator.secret}]
      - name: allowed
        configMap: {name: gradsum-allowed}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: gradsum-journal
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: Service
metadata:
  name: gradsum-server
spec:
  clusterIP: None
  selector: {app: gradsum-server}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: gradsum-server
spec:
  serviceName: gradsum-server
  replicas: 4
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: gradsum-server}
  template:
    metadata:
      labels: {app: gradsum-server}
    spec:
      terminationGracePeriodSeconds: 30
      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000}
      containers:
      - name: server
        image: registry.example/gradsum-server:latest
        args: [server]
        env:
        - name: GRADSUM_BIND  # a new address after each restart, which the coordinator hands out
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        - {name: GRADSUM_COORDINATOR, value: "gradsum-coordinator"}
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
