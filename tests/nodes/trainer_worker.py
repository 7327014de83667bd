"""Trains a tiny model with a Trainer: trainer_worker.py 'WORDS' 'TRAINING ARGUMENTS AS JSON'.

With STOCK=N, it is one stock Trainer that accumulates for N workers. Otherwise each step waits for
the file ``go<step>``, and the first process to reach a moment with a file ``kill <moment>`` dies.
"""

import errno
import json
import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import datasets
import peft
import tokenizers
import torch
import transformers as hf
from records import report, wait_for_file
from transformers import Seq2SeqTrainer, Trainer
from transformers.integrations import TensorBoardCallback
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

import gradsum

WORDS, STOCK = sys.argv[1].split(), int(os.environ.get("STOCK", 0))
SAMPLES, GATES = 113, Path.cwd()


def reach(moment):
    with suppress(FileNotFoundError):
        if trainer.is_world_process_zero() and not STOCK:
            Path(f"kill {moment} {trainer.state.global_step}").unlink()
            os.kill(os.getpid(), signal.SIGKILL)


class Observer(hf.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        if state.is_world_process_zero:
            self.write = report  # as a callback opens its file
        if "habits" in WORDS:
            trainer.model.lm_head.requires_grad_(False)
        report(event="ready", rank=RANK)

    def on_epoch_begin(self, args, state, control, optimizer, **_):
        if "habits" in WORDS:
            optimizer.param_groups[0]["weight_decay"] += 0.1

    def on_step_end(self, args, state, control, model, **_):
        if "habits" in WORDS and state.global_step == 4:
            model.lm_head.requires_grad_(True)

    def on_save(self, args, state, control, **_):
        if "timer" in WORDS and state.is_world_process_zero:
            trainer.evaluate(metric_key_prefix="alone")

    def on_step_begin(self, args, state, control, **_):
        if not STOCK:
            report(event="step", rank=RANK, step=state.global_step, size=gradsum.size())
            wait_for_file(GATES / f"go{state.global_step}")
            reach("step")

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        for grad in (p.grad for p in model.parameters() if hasattr(p.grad, "to_local")):
            grad.to_local().record_stream(torch.cuda.current_stream())  # see scenarios/fsdp.py

    def on_substep_end(self, args, state, control, **_):
        control.should_training_stop |= "timer" in WORDS and (RANK, state.global_step) == (1, 12)

    def on_prediction_step(self, *_, **__):
        reach("evaluation")

    def on_log(self, args, state, control, logs, **_):
        if state.is_world_process_zero and "loss" in logs and not STOCK:
            self.write(event="log", rank=RANK, step=state.global_step)


class Tracker(TensorBoardCallback):
    """Calls collectives of its node at all kinds of events."""

    def __init__(self):
        self.write = None

    def on_train_begin(self, args, state, control, **_):
        trainer.predict(data.select(range(4)))
        if state.is_world_process_zero:
            self.write = report

    def on_step_end(self, args, state, control, **_):
        torch.distributed.barrier()
        if state.global_step == 2:
            trainer.save_model("early")

    def on_log(self, args, state, control, logs, **_):
        if "loss" in logs:  # without a guard, as for a single process
            self.write(event="tracked", rank=RANK, step=state.global_step)

    def on_evaluate(self, args, state, control, metrics, **_):
        predictions = trainer.predict(data.select(range(8))).predictions
        if state.is_world_process_zero and "eval_loss" in metrics:
            self.write(event="predicted", step=state.global_step, rows=len(predictions))

    def on_save(self, args, state, control, **_):
        trainer.evaluate(metric_key_prefix="saved")

    def on_train_end(self, args, state, control, **_):
        trainer.predict(data.select(range(4)))


class Uploader(hf.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        if args.should_save:
            self.write = report
        torch.distributed.barrier()

    def on_save(self, args, state, control, **_):
        if args.should_save:
            assert Path(args.output_dir, f"checkpoint-{state.global_step}").is_dir()
            busy_until = time.monotonic() + (8 if "slow" in WORDS else 0)
            while time.monotonic() < busy_until:
                Path("bucket").write_bytes(bytes(1 << 16))
            self.write(event="uploaded", rank=RANK, step=state.global_step)


class Tokenizer(hf.PreTrainedTokenizerFast):
    def save_pretrained(self, folder):  # after the weights, before the optimizer
        if Path(f"full {RANK} {Path(folder).name}").exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        reach("save" if "checkpoint-" in str(folder) else "export")
        report(event="saved", rank=RANK, folder=Path(folder).name)


class MeanLoss(Trainer):
    loss_is_scaled_for_ga = False

    def log(self, logs, start_time=None):
        if "timer" not in WORDS or self.is_world_process_zero():
            super().log(logs, start_time)

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        outputs = model(**inputs)
        return (outputs.loss, outputs) if return_outputs else outputs.loss


def build_model():
    torch.manual_seed(0)
    if "seq2seq" in WORDS:
        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
        config = hf.T5Config(vocab_size=32, dropout_rate=0.0, decoder_start_token_id=0, **sizes)
        return hf.T5ForConditionalGeneration(config)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    return hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=32, num_hidden_layers=1, **sizes))


if __name__ == "__main__":
    multiprocessing.set_start_method("fork")  # a new loader would spend 20 s on imports
    os.chdir(os.environ.get("DIRECTORY", "."))
    datasets.disable_progress_bars()
    if "nccl" in WORDS and not STOCK:  # on the simulated device; Accelerate's gathers need it
        sys.modules["tests.device.simulator.nccl"].install()
    if not STOCK:
        gradsum.torch.init_node_group()
    RANK = -1 if STOCK else gradsum.rank()
    if "older" in WORDS and RANK >= torch.distributed.get_world_size():
        peft.__version__ = "0.21.0"

    vocabulary = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({f"w{i}": i for i in range(32)}, "w0")
    )
    vocabulary.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = Tokenizer(tokenizer_object=vocabulary, eos_token="w2", pad_token="w0")
    rows = [[3 + (i + j * (1 + i % 3)) % 29 for j in range(6 + i % 7)] for i in range(SAMPLES)]
    columns = {"input_ids": rows, "labels": [[-100] * (r[0] % 4) + r[r[0] % 4 :] for r in rows]}
    cls, config = MeanLoss if "mean" in WORDS else Trainer, hf.TrainingArguments
    more = {"data_collator": hf.DataCollatorForSeq2Seq(tokenizer)}
    if "seq2seq" in WORDS:
        cls, config = Seq2SeqTrainer, hf.Seq2SeqTrainingArguments
        more["data_collator"].model = build_model()
    elif "sft" in WORDS:
        cls, config, more, columns = SFTTrainer, SFTConfig, {}, {"input_ids": rows}
    elif "dpo" in WORDS:
        cls, config = DPOTrainer, DPOConfig
        more = {} if "lora" in WORDS else {"ref_model": build_model()}
        cuts = {"prompt": slice(3), "chosen": slice(3, None), "rejected": slice(4, 0, -1)}
        columns = {k: ["".join(f"w{i} " for i in r[cut]) for r in rows] for k, cut in cuts.items()}
    if "stream" in WORDS:  # the stock Trainer carries a short last step over into the next epoch
        columns = {name: values[:96] for name, values in columns.items()}
    data, model = datasets.Dataset.from_dict(columns), build_model()
    if "lora" in WORDS:
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM"))
    options = {
        "output_dir": "stock" if STOCK else "run",
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "learning_rate": 0.01,
        "adam_epsilon": 1e-4,  # else rounding decides the updates of tiny gradients
        "max_grad_norm": 0.5,
        "lr_scheduler_type": "cosine",
        "warmup_steps": 0.1,
        "logging_steps": 3,
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
        "use_cpu": not torch.cuda.is_available(),
        "bf16": False,
        "report_to": [],
    } | json.loads(sys.argv[2])
    if STOCK:
        options["gradient_accumulation_steps"] *= STOCK
        options |= {"fsdp": None, "fp16": False}
    elif cls is Trainer:  # whose evaluation weights tokens over a batch of all of the node's ranks
        options["per_device_eval_batch_size"] = 8 // torch.distributed.get_world_size()
    callbacks = [Observer()]
    if "early" in WORDS:
        callbacks.append(hf.EarlyStoppingCallback(6))
    if "tracker" in WORDS and not STOCK:
        callbacks += [Tracker(), Uploader()]
    trainer = (cls if STOCK else gradsum.huggingface.elastic(cls))(
        model=model,
        args=config(**options),
        train_dataset=data.to_iterable_dataset(3).shuffle(seed=1) if "stream" in WORDS else data,
        eval_dataset=data.select(range(16)),
        processing_class=tokenizer,
        callbacks=callbacks,
        **more,
    )
    if scaler := trainer.accelerator.scaler:  # it must have changed by the time that a node joins
        scaler.load_state_dict(scaler.state_dict() | {"scale": 128.0, "growth_interval": 4})
    output = trainer.train(resume_from_checkpoint=not STOCK)
    trainer.save_model()
    weights = [getattr(p, "full_tensor", p.detach)().flatten() for p in trainer.model.parameters()]
    report(
        event="end",
        rank=RANK,
        step=output.global_step,
        should_save=trainer.args.should_save,
        loss=output.training_loss,
        history=trainer.state.log_history,
        weights=torch.cat(weights).tolist(),
    )
