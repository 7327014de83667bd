"""What freezing gains when pretrained MiniLM is fine-tuned on film reviews.

Every run starts with an empty cache. Loading the model and evaluating it are not timed.
"""

from __future__ import annotations

import importlib
import math
import random
import time
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LinearLR
from torch.utils.data import DataLoader

import gradsum
from benchmarks.harness.spec import Traits
from benchmarks.harness.workload import Workload
from gradsum.examples import sentences
from gradsum.examples.freezing import MODEL

transformers = importlib.import_module("transformers")
transformers.logging.disable_progress_bar()  # a killed rank would leak its lock

MAX_WORDS, TEST_SAMPLES, BATCH_SIZE = 20, 3000, 16
BLOCKS, MICROBATCHES = 6, 4


def split_data(size: int, seed: int) -> tuple[Any, list[sentences.Sample]]:
    """Return a training set drawn with ``seed``, and the fixed test set."""
    samples = [s for s in sentences.read_film_reviews() if len(s[0].split()) <= MAX_WORDS]
    random.Random(0).shuffle(samples)
    return random.Random(seed).sample(samples[TEST_SAMPLES:], size), samples[:TEST_SAMPLES]


def load_model(seed: int) -> Any:
    """Load the pretrained encoder with a new classification head."""
    torch.manual_seed(seed)
    return transformers.AutoModelForSequenceClassification.from_pretrained(MODEL).train()


def make_optimizer(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Create fused AdamW. A slower optimizer would overstate the gain of freezing."""
    return torch.optim.AdamW(parameters, lr=1e-4, fused=True)


@dataclass
class FineTuning(Workload):
    """Trains in one process. Each round's seed fixes the data, its order and the initial head."""

    traits = Traits(warmup_rounds=0, deadline=900.0)

    freezes: bool = True  # by the gradient-norm rule, with the cache
    schedule: tuple[int, ...] = ()  # replaces the rule: the frozen blocks after each decision
    every: int = 0  # steps between two decisions; 0 stands for an epoch
    first_seed: int = 0
    samples: int = 2048
    epochs: int = 4
    tested: int = TEST_SAMPLES

    def prepare_round(self) -> None:
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
        self._seed = self.first_seed + self.round - 1
        self._training, self._test = split_data(self.samples, self._seed)
        self._model = load_model(self._seed)

    def time_round(self) -> float:
        model, encode = self._model, partial(sentences.encode, self._tokenizer)
        order = torch.Generator().manual_seed(self._seed)
        loader = DataLoader(self._training, BATCH_SIZE, True, generator=order, collate_fn=encode)
        optimizer = make_optimizer(model.parameters())
        scheduler = LinearLR(optimizer, 1.0, 0.0, self.epochs * len(loader))
        freezer, cache, self._frozen, start = None, None, [], time.perf_counter()
        if self.freezes:
            cache = gradsum.FeatureCache(model, self.folder / f"cache{self.round}")
            schedule = list(self.schedule) or None
            freezer = gradsum.AutoFreeze(
                model, optimizer, every=self.every or len(loader), cache=cache, schedule=schedule
            )
        for _ in range(self.epochs):
            self._frozen.append(freezer.frozen if freezer else 0)
            for batch in loader:
                (loss := model(**batch).loss).backward()
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
        if cache:
            cache.close()
        self._loss = loss.item()
        return time.perf_counter() - start

    def check_round(self) -> int:
        return int(not math.isfinite(self._loss))

    def read_details(self) -> dict[str, float]:
        correct = sentences.evaluate(self._model, self._tokenizer, self._test[: self.tested])
        return {"accuracy": 100 * float(correct.mean())}

    def read_summary(self) -> dict[str, Any]:
        return {"frozen": self._frozen}


@dataclass
class FreezingPipeline(Workload):
    """Trains with two stages at first, a constant global batch and geometric freezing."""

    traits = Traits(warmup_rounds=0, deadline=900.0)

    adapt: tuple[str, ...] | None = None  # what may change after a freeze; None freezes nothing
    cached: bool = False
    samples: int = 384
    epochs: int = 10

    def set_up(self) -> None:
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
        self._train(2 * BATCH_SIZE, 1, adapt=None, cached=False)  # warms up

    def time_round(self) -> float:
        self._train(self.samples, self.epochs, adapt=self.adapt, cached=self.cached)
        return sum(self._times)

    def _train(self, size: int, epochs: int, adapt: tuple[str, ...] | None, cached: bool) -> None:
        training, _ = split_data(size, seed=0)
        encode = partial(sentences.encode, self._tokenizer)

        def collate(rows: list[int]) -> dict[str, Tensor]:
            return {**encode([training[row] for row in rows]), "rows": torch.tensor(rows)}

        rows: Any = range(size)
        sampler, batch_size = gradsum.ElasticSampler(rows), 2 * BATCH_SIZE
        loader = DataLoader(rows, batch_size, sampler=sampler, collate_fn=collate)
        pipe = gradsum.Pipeline(
            load_model(0),
            make_optimizer,
            example=dict(encode(training[:batch_size])),
            cut=[BLOCKS // 2],
            microbatches=MICROBATCHES,
            adapt=adapt or (),
        )
        self._times: list[float] = []
        self._frozen, self._wrong, starts, ends = [], 0, [], []
        start, directory = time.perf_counter(), self.folder / f"cache{self.round}"
        cache = gradsum.FeatureCache(pipe.model, directory) if cached else None
        pipe.register_step_hook(lambda: starts.append(time.perf_counter()))
        freezer = None
        if adapt is not None:
            freezer = gradsum.AutoFreeze(pipe, every=len(loader), schedule="geometric", cache=cache)
        pipe.register_step_hook(lambda: ends.append(time.perf_counter()))
        for _ in range(epochs):
            self._frozen.append(freezer.frozen if freezer else 0)
            visits, losses = torch.zeros(size), []
            for batch in pipe.batches(loader):
                visits += batch.pop("rows").bincount(minlength=size) * (pipe.stage == 0)
                losses.append(float(pipe.step(**batch)))
            visits = gradsum.push_pull(visits, average=False, name=f"visits/{size}")
            self._wrong += int(visits.ne(1).sum()) + abs(len(losses) - len(loader))
            self._times.append(time.perf_counter() - start)
            start += self._times[-1]
        if cache:
            cache.close()
        self._transition = max(end - begin for begin, end in zip(starts, ends, strict=True))
        self._loss = sum(losses) / len(losses)

    def check_round(self) -> int:
        """Count the samples that an epoch has skipped or repeated, and the lost steps."""
        return self._wrong

    def read_details(self) -> dict[str, float]:
        return {"loss": self._loss}

    def read_summary(self) -> dict[str, Any]:
        """Return the longest transition, and each epoch's seconds, frozen blocks and least work."""
        if self.rank:
            return {"transition": self._transition}
        busy = MICROBATCHES / (MICROBATCHES + 1)  # the share of the time outside the bubble
        return {
            "transition": self._transition,
            "epochs": self._times,
            "frozen": self._frozen,
            "work": [busy * (1 - count / BLOCKS) for count in self._frozen],
        }
