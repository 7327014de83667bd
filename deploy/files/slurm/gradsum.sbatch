#!/bin/bash
# Trains with gradsum:   sbatch gradsum.sbatch python train.py --epochs 10
#
# The first group of nodes runs the coordinator and one server each, the second one the workers.
# Without free CPU nodes, remove the lines of the first group and "hetjob": each node then runs both.
# Activate the environment in which gradsum is installed before sbatch. This directory must be shared
# by the nodes.

#SBATCH --job-name=gradsum
#SBATCH --partition=cpu --nodes=2 --ntasks-per-node=1
#SBATCH hetjob
#SBATCH --partition=gpu --nodes=2 --ntasks-per-node=1

workers_per_node=${WORKERS_PER_NODE:-1}   # one for each GPU

set -euo pipefail
fail() { echo "gradsum.sbatch: $*" >&2; exit 1; }
(($#)) || fail "nothing to run; sbatch gradsum.sbatch python train.py"
command -v gradsum >/dev/null || fail "no gradsum in PATH; activate its environment before sbatch"

if [ "${SLURM_HET_SIZE:-1}" = 1 ]; then
    servers=(--overlap) workers=(--overlap)
    cpu_nodes=$SLURM_JOB_NODELIST server_count=$SLURM_JOB_NUM_NODES worker_nodes=$SLURM_JOB_NUM_NODES
else
    servers=(--overlap --het-group=0) workers=(--het-group=1)
    cpu_nodes=$SLURM_JOB_NODELIST_HET_GROUP_0
    server_count=$SLURM_JOB_NUM_NODES_HET_GROUP_0 worker_nodes=$SLURM_JOB_NUM_NODES_HET_GROUP_1
fi

# The address by which Slurm reaches a node. For a faster network, print the node's address there.
address_of() { scontrol --oneliner show node "$1" | sed -E 's/.* NodeAddr=([^ ]+).*/\1/'; }
export -f address_of

folder=$(mktemp -d "$PWD/gradsum-$SLURM_JOB_ID-XXXX")
finish() {   # SIGTERM stops the daemons; srun itself would kill them
    scancel --signal=TERM "$SLURM_JOB_ID" || kill $(jobs -p) || true
    wait
    rm -rf "$folder"
}
trap finish EXIT
gradsum keygen "$folder/keys" >/dev/null
export GRADSUM_KEYS=$folder/keys

first=$(scontrol show hostnames "$cpu_nodes" | head -n 1)
srun "${servers[@]}" --nodes=1 --ntasks=1 --nodelist="$first" \
    gradsum coordinator --bind "$(address_of "$first"):0" --port-file "$folder/address" \
    --workers $((worker_nodes * workers_per_node)) --servers "$server_count" &
for ((tenths = 0; tenths < 600; tenths++)); do
    [ -s "$folder/address" ] && break
    kill -0 $! 2>/dev/null || break
    sleep 0.1
done
[ -s "$folder/address" ] || fail "the coordinator has not started on node $first; see above"
GRADSUM_COORDINATOR=$(cat "$folder/address")
export GRADSUM_COORDINATOR

srun "${servers[@]}" --nodes="$server_count" --ntasks-per-node=1 \
    bash -c 'exec gradsum server --bind "$(address_of "$SLURMD_NODENAME")"' &
srun "${workers[@]}" --nodes="$worker_nodes" --ntasks-per-node=1 \
    gradsum launch --nproc-per-node "$workers_per_node" -- "$@"
