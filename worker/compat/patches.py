"""Every function of another library that gradsum replaces. The manual shows this table.

A feature supplies the behavior, as in ``patches.DDP_FORWARD.install(around)``. Patches are never
removed, and call the original for models and optimizers that do not use the feature. If a release
of the library lacks a target, the feature is refused.
"""

from __future__ import annotations

from enum import Enum

from gradsum.worker.compat.patching import Patch  # noqa: TID251


class On(Enum):
    """What installs a patch, as the manual and the error for a missing target name it."""

    IMPORT = "`import torch`"
    OVERRIDE = "`import torch` with `--override-backend`"
    NCCL = "a group with NCCL under `--override-backend`, or from `init_node_group()`"
    ORDER = "a group that replaces NCCL"
    RUN = "the launcher's process of `gradsum run`"
    INIT = "`init()`, or `import gradsum.torch`"
    LOADERS = "`init()` in an elastic job, `autosave`, or the elastic `Trainer`"
    RESUME = "an optimizer or `State` in a program that has imported `torch.distributed.checkpoint`"
    STATE = "state that gradsum keeps in an optimizer's state dict, or a split model"
    STEPS = "a wrapped optimizer or another feature that follows steps"
    WRAP = "`DistributedOptimizer`"
    GROUPS = "`--override-backend`, encryption, or `cross_barrier` with `--nonblocking`"
    DRIFT = "`attach()`, or the backend's first group"
    LOCAL_STEPS = "`LocalSGD`, `DiLoCo` or `slack`"
    SPLIT = "a split model"
    PARTS = "a split model or a hosted table"
    CLIPPING = "a split model, a hosted table or `sparse_gradients`"
    TABLE = "a hosted table"
    SHARD = "`moe.shard`"
    PIPELINE = "`Pipeline`"
    STAGE_FILE = "`Pipeline`, or `torch.load` of an empty or single zero storage after `init()`"
    FREEZE = "`AutoFreeze`"
    CACHE = "`FeatureCache`"


_MODULE = "torch.nn.modules.module:Module"
_OPTIMIZER = "torch.optim.optimizer:Optimizer"
_SCALER = "torch.amp.grad_scaler:GradScaler"
_DDP = "torch.nn.parallel.distributed:DistributedDataParallel"
_C10D = "torch.distributed.distributed_c10d"
_DCP = "torch.distributed.checkpoint"
_FSDP = "torch.distributed.fsdp"
_TRAINER = "transformers.trainer:Trainer"
_TUNER = "peft.tuners.tuners_utils:BaseTuner"
_LORA = "peft.tuners.lora.layer:ParamWrapper"

# src/_gradsum_autoload.py applies these three itself, since it must not import gradsum.
BACKEND_PLUGINS = Patch(
    f"{_C10D}:Backend._plugins",
    On.IMPORT,
    'any registered backend would keep torch from choosing a default for "cpu:gloo"',
)
CREATE_GROUP = Patch(
    f"{_C10D}:_new_process_group_helper",
    On.GROUPS,
    "replaces NCCL and Gloo, or first waits for a machine's pending all-gathers, also if "
    "`init_process_group` was imported by name",
)
RENDEZVOUS = Patch(f"{_C10D}:rendezvous", On.OVERRIDE, "refuses a late worker of an elastic job")

GROUP_DEFAULT_DEVICE = Patch(
    f"{_C10D}:_get_pg_default_device {_FSDP}._optim_utils:_get_pg_default_device",
    On.NCCL,
    "the added Gloo backend would make checkpoints load meta tensors onto the CPU",
    dispensable="loading meta tensors onto the GPU of an NCCL group",
)

SYNCHRONIZE = Patch(
    "torch._C:_cuda_synchronize|_accelerator_synchronizeDevice",
    On.ORDER,
    "must wait for sums too, also if `synchronize` was imported by name or is compiled",
)

TORCHRUN_RENDEZVOUS = Patch(
    "torch.distributed.elastic.rendezvous.registry:get_rendezvous_handler",
    On.RUN,
    "torchrun has no hook between a rendezvous and the start of the workers",
)

START_PROCESS = Patch(
    "multiprocessing.popen_spawn_posix:Popen.__init__ "
    "multiprocessing.popen_forkserver:Popen.__init__",
    On.LOADERS,
    "a `DataLoader`'s process must survive its machine's SIGTERM from its start on",
)
CONNECT_TO_FORK_SERVER = Patch(
    "multiprocessing.forkserver:connect_to_new_process",
    On.LOADERS,
    "loaders need a fork server that survives that signal too",
)

# -- optimizers and their checkpoints --------------------------------------------------------------

_EARLY = "a checkpoint may be loaded before the optimizer is wrapped; later also in its own class"
OPTIMIZER_SAVE = Patch(f"{_OPTIMIZER}.state_dict", On.INIT, _EARLY)
OPTIMIZER_LOAD = Patch(f"{_OPTIMIZER}.load_state_dict", On.INIT, _EARLY)

_DROPPED = "it would drop gradsum's entry, also for an optimizer that is not wrapped yet"
DCP_PLAN_LOAD = Patch(
    f"{_DCP}.default_planner:DefaultLoadPlanner.set_up_planner", On.RESUME, _DROPPED
)
DCP_LOAD_OPTIMIZER = Patch(f"{_DCP}.state_dict:_load_optim_state_dict", On.RESUME, _DROPPED)
DCP_GET_OPTIMIZER = Patch(
    f"{_DCP}.state_dict:_get_optim_state_dict", On.STATE, "it would drop gradsum's entry"
)
DCP_PLAN_SAVE = Patch(
    f"{_DCP}.default_planner:DefaultSavePlanner.set_up_planner", On.STATE, "refuses a split model"
)
OPTIMIZER_STEP = Patch(
    f"{_OPTIMIZER}.step", On.STEPS, "only on an instance whose class runs no step hooks"
)

_SKIPPED = "a skipped step and the loss scale never reach the optimizer; also in subclasses"
SCALER_SCALE = Patch(f"{_SCALER}.scale", On.STEPS, _SKIPPED)
SCALER_UNSCALE = Patch(f"{_SCALER}.unscale_", On.STEPS, _SKIPPED)
SCALER_STEP = Patch(f"{_SCALER}.step", On.STEPS, _SKIPPED)
SCALER_UPDATE = Patch(f"{_SCALER}.update", On.STEPS, _SKIPPED)
SCALER_READ = Patch(
    f"{_SCALER}._unscale_grads_ {_FSDP}.sharded_grad_scaler:ShardedGradScaler._unscale_grads_",
    On.WRAP,
    "must look for overflows in the averaged gradients",
)

# -- replicated models -----------------------------------------------------------------------------

_NO_HOOK = "a hook would end up in copies and pickles of the model"
DDP_BEGIN_STEP = Patch(
    f"{_DDP}._check_sync_bufs_pre_fwd",
    On.DRIFT,
    f"begins a step of the drift check, and tells the backend of the buckets; {_NO_HOOK}",
    dispensable="the drift check of DDP",
)
MODULE_LOAD = Patch(
    f"{_MODULE}.load_state_dict", On.LOCAL_STEPS, f"loaded weights are not a delta; {_NO_HOOK}"
)

# -- split models and hosted tables ----------------------------------------------------------------

_HIDDEN = "DDP must leave split tensors to gradsum"
DDP_INIT = Patch(f"{_DDP}.__init__", On.SPLIT, _HIDDEN)
DDP_BEFORE_FORWARD = Patch(f"{_DDP}._pre_forward", On.SPLIT, _HIDDEN)
DDP_AFTER_FORWARD = Patch(f"{_DDP}._post_forward", On.SPLIT, _HIDDEN)
SCALER_AGREE = Patch(f"{_SCALER}._unscale_grads_", On.SPLIT, "all ranks must skip the same steps")
ADD_PARAM_GROUP = Patch(
    f"{_OPTIMIZER}.add_param_group", On.SPLIT, "refuses optimizers that need whole tensors"
)
UPDATE_AVERAGE = Patch(
    "torch.optim.swa_utils:AveragedModel.update_parameters", On.SPLIT, "shards an earlier copy"
)

_REFUSES = "refuses split tensors"
FSDP_INITS = (
    Patch(f"{_FSDP}._flat_param:FlatParamHandle.__init__", On.SPLIT, _REFUSES),
    Patch(f"{_FSDP}._fully_shard._fsdp_param_group:FSDPParamGroup.__init__", On.SPLIT, _REFUSES),
)
TORCH_SAVE = Patch(
    "torch:save", On.SPLIT, "warns of one rank's part, or refuses it if no job could load it"
)
# Libraries import save_file by name, so this is a function that every kind of save calls.
SAFETENSORS_SAVE = Patch("safetensors.torch:_find_shared_tensors|save_file", On.SPLIT, _REFUSES)

_WHOLE = "a checkpoint must hold the whole model"
_DUMP = "trainer.connectors.checkpoint_connector:_CheckpointConnector.dump_checkpoint"
_CONVERT = "strategies.strategy:Strategy._convert_stateful_objects_in_state"
LIGHTNING_SAVE = Patch(f"lightning.pytorch.{_DUMP} pytorch_lightning.{_DUMP}", On.SPLIT, _WHOLE)
FABRIC_SAVE = Patch(f"lightning.fabric.{_CONVERT} lightning_fabric.{_CONVERT}", On.SPLIT, _WHOLE)
TRAINER_SAVE_MODEL = Patch(f"{_TRAINER}.save_model", On.PARTS, _WHOLE)
TRAINER_SAVE_CHECKPOINT = Patch(f"{_TRAINER}._save_checkpoint", On.PARTS, _WHOLE)
TRAINER_SAVE_OPTIMIZER = Patch(f"{_TRAINER}._save_optimizer_and_scheduler", On.PARTS, _WHOLE)
TRAINER_LOAD_MODEL = Patch(f"{_TRAINER}._load_from_checkpoint", On.PARTS, _WHOLE)
TRAINER_LOAD_BEST_MODEL = Patch(f"{_TRAINER}._load_best_model", On.PARTS, _WHOLE)
TRAINER_LOAD_OPTIMIZER = Patch(f"{_TRAINER}._load_optimizer_and_scheduler", On.PARTS, _WHOLE)
TRAINER_LOSS = Patch(f"{_TRAINER}.compute_loss", On.PARTS, "would multiply the balance loss")
SAVE_PRETRAINED = Patch(
    "transformers.modeling_utils:PreTrainedModel.save_pretrained",
    On.PARTS,
    "refuses to save one rank's part",
)
GROUP_GRADIENTS = Patch(
    "torch.nn.utils.clip_grad:_group_tensors_by_device_and_dtype",
    On.PARTS,
    "refuses the norm of one rank's part, if `clip_grad_norm_` was imported by name",
)
CLIP_GRAD_NORM = Patch(
    "torch.nn.utils:clip_grad_norm_", On.CLIPPING, "needs the norm of the whole model"
)
ACCELERATE_CLIP = Patch(
    "accelerate.accelerator:Accelerator._clip_grad_norm_dtensor_aware",
    On.CLIPPING,
    "needs the norm of the whole model, but does not call `clip_grad_norm_`",
    since="1.15",
)
ZERO_GRAD = Patch(
    f"{_OPTIMIZER}.zero_grad {_MODULE}.zero_grad", On.TABLE, "must reset the rows' gradients"
)

# -- sharded experts -------------------------------------------------------------------------------

BALANCE_LOSS = Patch(  # see huggingface.redirect_balance_loss
    "transformers.models.*.modeling_*:load_balancing_loss_func",
    On.SHARD,
    "must cover the global batch; its code is replaced, since libraries import it by name",
)
_SERVE = "a rank that has finished must still run its experts"
_GENERATION = "transformers.generation.utils:GenerationMixin"
GENERATE = Patch(f"{_GENERATION}.generate", On.SHARD, _SERVE)
GENERATE_BATCH = Patch(f"{_GENERATION}.generate_batch", On.SHARD, _SERVE, since="5.0")
SYNC_REFERENCE = Patch(
    "trl.trainer.callbacks:SyncRefModelCallback.on_train_begin",
    On.SHARD,
    "shards the reference model",
    since="1.20",
)

_SLICED = "adapters are created whole, and then sliced like their experts"
LOAD_ADAPTER = Patch(
    "transformers.integrations.peft:PeftAdapterMixin.load_adapter", On.SHARD, _SLICED
)
INJECT_ADAPTER = Patch(f"{_TUNER}.inject_adapter", On.SHARD, _SLICED)
UNLOAD_ADAPTERS = Patch(f"{_TUNER}._unload_and_optionally_merge", On.SHARD, _SLICED, since="0.18")
LORA_CREATE = Patch(f"{_LORA}.update_layer", On.SHARD, _SLICED, since="0.18")
LORA_DELTA = Patch(f"{_LORA}.get_delta_weight", On.SHARD, _SLICED, since="0.18")
LORA_FACTORS = Patch(f"{_LORA}.get_delta_factors", On.SHARD, _SLICED, since="0.22")
MISMATCHED_KEYS = Patch(
    "peft.utils.save_and_load:_find_mismatched_keys", On.SHARD, _SLICED, since="0.18"
)

# -- pipelines and freezing ------------------------------------------------------------------------

_SCHEDULERS = "torch.optim.lr_scheduler"
SCHEDULER_INIT = Patch(
    f"{_SCHEDULERS}:LRScheduler.__init__ {_SCHEDULERS}:ReduceLROnPlateau.__init__",
    On.PIPELINE,
    "`rebalance` extends the schedulers of stages whose parameter groups differ",
)
BLOCK_CALL = Patch(
    f"{_MODULE}._compiled_call_impl", On.PIPELINE, "only on blocks, during a pass: skips them"
)
STAGE_CONVERT = Patch(
    f"{_MODULE}._apply", On.PIPELINE, "only on the model: `to()` must not allocate foreign weights"
)
STAGE_LOAD = Patch(
    f"{_MODULE}._load_from_state_dict", On.STAGE_FILE, "loads a stage's file before the cut"
)
STAGE_UNSCALE = Patch(
    f"{_SCALER}._unscale_grads_", On.PIPELINE, "only on its scaler, during a step: saves a wait"
)
DDP_FORWARD = Patch(f"{_DDP}.forward", On.FREEZE, "rebuilds the reducer without frozen parameters")
MODULE_TRAIN = Patch(
    f"{_MODULE}.train", On.FREEZE, "keeps frozen blocks in eval mode; only on them until `close()`"
)
BLOCK_FORWARD = Patch(
    f"{_MODULE}.forward", On.CACHE, "only on frozen blocks, during a pass: returns cached outputs"
)
