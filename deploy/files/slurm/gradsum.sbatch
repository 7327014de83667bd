#!/bin/bash
# Trains with gradsum:   sbatch gradsum.sbatch python train.py --epochs 10
#
# The first group of nodes runs the coordinator and the servers, the second one a worker for
# each GPU. Edit the partitions and the resources. Without free CPU nodes, remove the lines of the
# first group and "hetjob": each node then runs both. Activate the environment in which gradsum is
# installed before sbatch. This directory must be shared by the nodes. If the second group is the
# larger one, its nodes run servers too, so that the job is never slower than a ring all-reduce.
#
# A node of GPUs gets one server for every eight cores beyond one for each worker, from 1 to 8, and a
# CPU node as many, with two cores each. Beside the script's memory, allow 1 GiB of staging for each
# GPU, and for the servers 8 bytes for each parameter, divided by their nodes. The relays stand by.
# For eight GPUs and 8B parameters, end the two lines of resources with:
#   --cpus-per-task=16 --mem=48G
#   --cpus-per-task=72 --mem=256G --gpus-per-node=8
#
# An elastic job outlives the loss of any node but the first one, which has the coordinator:
#   MIN_NODES=1 sbatch --no-kill gradsum.sbatch python -m gradsum.examples.elastic_finetune --autosave
#
# Optional variables:
#   MIN_NODES           makes the job elastic: it goes on while this many nodes of workers are left
#   MAX_RESTARTS        how often each node of an elastic job restarts its workers; default: 10
#   GRACE               seconds that workers have after SIGTERM; default: as long as they drain or save,
#                       within Slurm's KillWait or GraceTime
#   WORKERS_PER_NODE    default: the GPUs of a node, or 1 without GPUs
#   SERVERS_PER_NODE    default: by the rule above, as far as the CPU nodes have the cores
#   NETWORK_INTERFACE   such as ib0; default: the network by which Slurm reaches the nodes
#   MASTER_PORT         for torch.distributed; default: derived from the job ID

#SBATCH --job-name=gradsum
#SBATCH --partition=cpu --nodes=2 --ntasks-per-node=1 --cpus-per-task=4 --mem=16G
#SBATCH hetjob
#SBATCH --partition=gpu --nodes=2 --ntasks-per-node=1 --cpus-per-task=8 --mem=32G --gpus-per-node=2

set -euo pipefail
fail() { echo "gradsum.sbatch: $*" >&2; exit 1; }
(($#)) || fail "nothing to run; sbatch gradsum.sbatch python train.py"
command -v gradsum >/dev/null || fail "no gradsum in PATH; activate its environment before sbatch"

# srun does not inherit --cpus-per-task in all versions of Slurm.
if [ "${SLURM_HET_SIZE:-1}" = 1 ]; then
    servers=(--overlap --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}") workers=("${servers[@]}")
    cpu_nodes=$SLURM_JOB_NODELIST server_count=$SLURM_JOB_NUM_NODES
    gpu_nodes=$SLURM_JOB_NODELIST worker_nodes=$SLURM_JOB_NUM_NODES
    server_cores=${SLURM_CPUS_PER_TASK:-1} worker_cores=${SLURM_CPUS_PER_TASK:-1}
else
    servers=(--overlap --het-group=0 --cpus-per-task="${SLURM_CPUS_PER_TASK_HET_GROUP_0:-1}")
    workers=(--het-group=1 --cpus-per-task="${SLURM_CPUS_PER_TASK_HET_GROUP_1:-1}")
    cpu_nodes=$SLURM_JOB_NODELIST_HET_GROUP_0 server_count=$SLURM_JOB_NUM_NODES_HET_GROUP_0
    gpu_nodes=$SLURM_JOB_NODELIST_HET_GROUP_1 worker_nodes=$SLURM_JOB_NUM_NODES_HET_GROUP_1
    server_cores=${SLURM_CPUS_PER_TASK_HET_GROUP_0:-1} worker_cores=${SLURM_CPUS_PER_TASK_HET_GROUP_1:-1}
fi

# Runs on a node. Sets `address` to an address of it that the other nodes can reach, and tells Gloo
# to use the same interface.
find_address() {
    local PATH=$PATH:/usr/sbin:/sbin interface=${NETWORK_INTERFACE:-} name
    address=
    if [ -z "$interface" ]; then
        name=$(scontrol --oneliner show node "$SLURMD_NODENAME" | sed -E 's/.* NodeAddr=([^ ]+).*/\1/')
        if [[ $name =~ ^[0-9.]+$|:|^localhost$ ]]; then
            address=$name
        else   # on the node itself, its name may resolve to 127.0.1.1: then use the default route
            address=$(getent ahosts "$name" | awk '$1 !~ /^(127\.|::1$|fe80:)/ {print $1; exit}')
            [ -n "$address" ] || interface=$({ ip -4 route show default; ip -6 route show default; } |
                sed -nE 's/.* dev ([^ ]+).*/\1/p' | head -n 1)
        fi
    fi
    if [ -n "$interface" ]; then
        address=$(ip -o address show dev "$interface" | awk -F '[ /]+' '$4 !~ /^fe80:/ {print $4; exit}')
    elif [ -n "$address" ]; then
        interface=$(ip -o address show to "$address" 2>/dev/null | awk '{print $2; exit}')
    fi
    [ -n "$address" ] || fail "node $SLURMD_NODENAME has no address${interface:+ on $interface}" \
        "that other nodes can reach; set NETWORK_INTERFACE to the cluster's network interface"
    [ -z "$interface" ] || export GLOO_SOCKET_IFNAME=${GLOO_SOCKET_IFNAME:-$interface}
}
export -f fail find_address
first_of() { scontrol show hostnames "$1" | sed -n 1p; }

folder=$(mktemp -d "$PWD/gradsum-$SLURM_JOB_ID-XXXX")
finish() {   # SIGTERM stops the daemons; srun itself would kill them
    [ -z "$(jobs -pr)" ] || scancel --signal=TERM "$SLURM_JOB_ID" || kill $(jobs -p) || true
    wait
    rm -rf "$folder"
}
trap finish EXIT
trap : TERM USR1   # the workers get these too, and need the daemons and the keys to save
gradsum keygen "$folder/keys" >/dev/null
export GRADSUM_KEYS=$folder/keys

# Rank 0 runs on the first node of the workers. The last line is ours; a prolog may print others.
found=$(srun "${workers[@]}" --nodes=1 --ntasks=1 --nodelist="$(first_of "$gpu_nodes")" \
    bash -c 'find_address; echo "$address ${SLURM_GPUS_ON_NODE:-0}"' | tail -n 1)
read -r master_addr gpus <<<"$found"
master_port=${MASTER_PORT:-$((10000 + SLURM_JOB_ID % 20000))}   # jobs may share that node
workers_per_node=${WORKERS_PER_NODE:-$((gpus > 0 ? gpus : 1))}
shards=$(((worker_cores - workers_per_node) / 8))
((shards <= server_cores / 2)) || shards=$((server_cores / 2))
shards=${SERVERS_PER_NODE:-$((shards < 1 ? 1 : shards > 8 ? 8 : shards))}
[[ $shards =~ ^[1-9][0-9]*$ ]] || fail "SERVERS_PER_NODE is $shards; use a number from 1, such as 8"

elastic=()
if [ -n "${MIN_NODES:-}" ]; then
    [[ $MIN_NODES =~ ^[1-9][0-9]*$ ]] && ((MIN_NODES <= worker_nodes)) ||
        fail "MIN_NODES is $MIN_NODES; use a number from 1 to $worker_nodes, the nodes of workers"
    elastic=(--min-workers $((MIN_NODES * workers_per_node)))
    tolerant=(--no-kill --kill-on-bad-exit=0 --wait=0)   # the other tasks of a step go on
    servers+=("${tolerant[@]}") workers+=("${tolerant[@]}")
fi

colocated=$((server_count < worker_nodes ? worker_nodes : 0))
first=$(first_of "$cpu_nodes")
srun "${servers[@]}" --nodes=1 --ntasks=1 --nodelist="$first" \
    bash -c 'find_address; exec gradsum coordinator --bind "[$address]:0" "$@"' - \
    --port-file "$folder/address" --outlive-job \
    --workers $((worker_nodes * workers_per_node)) --servers $(((server_count + colocated) * shards)) \
    ${elastic[@]+"${elastic[@]}"} &
for ((tenths = 0; tenths < 600; tenths++)); do
    [ -s "$folder/address" ] && break
    kill -0 $! 2>/dev/null || break
    sleep 0.1
done
[ -s "$folder/address" ] || fail "the coordinator has not started on node $first; see above"
GRADSUM_COORDINATOR=$(cat "$folder/address")
export GRADSUM_COORDINATOR

srun "${servers[@]}" --nodes="$server_count" --ntasks-per-node=1 \
    bash -c 'find_address; exec gradsum server --bind "$address" --outlive-job "$@"' - --shards "$shards" &
if ((colocated)); then
    workers+=(--overlap)
    srun "${workers[@]}" --nodes="$worker_nodes" --ntasks-per-node=1 \
        bash -c 'find_address; exec gradsum server --bind "$address" --outlive-job "$@"' - --shards "$shards" &
fi
if [ -n "${MIN_NODES:-}" ]; then   # srun reports its worst task, but only the leader has to finish
    srun "${workers[@]}" --nodes="$worker_nodes" --ntasks-per-node=1 \
        bash -c 'find_address; exec gradsum launch "$@"' - --finished-file "$folder/finished" \
        --nproc-per-node "$workers_per_node" "${elastic[@]}" --max-restarts "${MAX_RESTARTS:-10}" \
        --saved-file "$folder/saved" ${GRACE:+--grace "$GRACE"} -- "$@" || code=$?
    [ -e "$folder/saved" ] || [ "${code:-0}" != 6 ] || exit 6   # the last steps are not saved
    [ -e "$folder/finished" ] || fail "no node has finished; see above"
    [ -e "$folder/saved" ] || fail "the node that saves the final model has not finished; see above"
    exit
fi
srun "${workers[@]}" --nodes="$worker_nodes" --ntasks-per-node=1 \
    bash -c 'find_address; exec gradsum launch "$@"' - --nproc-per-node "$workers_per_node" \
    --master-addr "$master_addr" --master-port "$master_port" ${GRACE:+--grace "$GRACE"} -- "$@"
