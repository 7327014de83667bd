# A managed SkyPilot job on 2 spot machines of eight GPUs, for an unmodified torchrun script.
# It has not run in a cloud. Edit num_nodes, the resources and the last line. Then, beside train.py:
#   gradsum keygen ~/gradsum-keys
#   sky jobs launch skypilot/task.yaml --env PACKAGE=git+URL --env BUCKET=NAME
# After a preemption, SkyPilot starts the task again on all machines. The script must then resume
# from its last complete checkpoint.
name: train
num_nodes: 2
workdir: .

resources:
  accelerators: A100:8
  use_spot: true
  job_recovery:
    max_restarts_on_errors: 3  # the script can fail before the provider reports a preemption

envs:
  # gradsum is not on PyPI. Give its git+URL with @COMMIT, or the path of a Linux wheel in the
  # workdir. SkyPilot does not upload what .skyignore, or else .gitignore, lists.
  PACKAGE: null
  BUCKET: null  # a unique name for the bucket of the checkpoints, which SkyPilot creates

file_mounts:
  ~/gradsum-keys: ~/gradsum-keys
  ~/checkpoints:  # mounted on all machines
    name: ${BUCKET}

setup: |
  set -e
  chmod 600 ~/gradsum-keys/*.secret  # a copy through a bucket loses the mode
  export PATH=~/.local/bin:$PATH  # where SkyPilot installs uv
  # The image's Python may be too old, or lack the headers for gradsum's C extension.
  uv venv --allow-existing --managed-python --python 3.15 ~/train-env
  source ~/train-env/bin/activate
  if [ -f requirements.txt ]; then uv pip install -r requirements.txt; fi
  uv pip install "$PACKAGE"

# SKYPILOT_TASK_ID stays the same after a recovery.
run: |
  set -e
  source ~/train-env/bin/activate
  gradsum run --keys ~/gradsum-keys \
    --nnodes "$SKYPILOT_NUM_NODES" --node-rank "$SKYPILOT_NODE_RANK" \
    --nproc-per-node "$SKYPILOT_NUM_GPUS_PER_NODE" \
    --master-addr "$(head -n 1 <<< "$SKYPILOT_NODE_IPS")" \
    train.py --output_dir ~/checkpoints/"$SKYPILOT_TASK_ID"
