# A job for Kubeflow Trainer, in the runtime of trainjob-runtime.yaml. That file requests the
# GPUs, cores and /dev/shm; --nproc-per-node must equal its GPUs per node.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {name: gradsum-4-nodes}
  trainer:
    image: registry.example/my-training:latest
    command: [gradsum, launch, --nproc-per-node=2, --, python, train.py]
