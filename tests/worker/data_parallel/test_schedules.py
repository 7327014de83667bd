"""A scheduler outside the State continues as if it were a part, unless the script restores it."""

import copy

import pytest
import torch
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

import gradsum
import gradsum.horovod as hvd
from gradsum.worker.elastic import schedules
from gradsum.worker.elastic.handover import Standing
from gradsum.worker.elastic.state import State
from tests.worker.naive import NaiveCluster

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of:UserWarning")

MODEL = torch.nn.Linear(1, 1)


class Inverse(lr.LRScheduler):
    """Counts its steps in an attribute of its own."""

    count = 0

    def get_lr(self):
        self.count += 1
        return [rate / self.count for rate in self.base_lrs]


class Counter:
    count = 0

    def __call__(self, step):
        self.count += 1
        return 1 / self.count


class Plateau(lr.ReduceLROnPlateau):
    def step(self):
        super().step(1.0)


def decay(step):
    return 1 - step / 20


def hold_then_decay(step):
    return 1 if step < 8 else 1 / step


SCHEDULERS = {
    "lambda": lambda o: lr.LambdaLR(o, decay),
    "flat lambda": lambda o: lr.LambdaLR(o, hold_then_decay),
    "callable": lambda o: lr.LambdaLR(o, Counter()),
    "step": lambda o: lr.StepLR(o, 4),
    "milestones": lambda o: lr.MultiStepLR(o, [3, 7]),
    "exponential": lambda o: lr.ExponentialLR(o, 0.9),
    "cosine": lambda o: lr.CosineAnnealingLR(o, 20),
    "cycle": lambda o: lr.OneCycleLR(o, 0.1, total_steps=20),
    "restarts": lambda o: lr.CosineAnnealingWarmRestarts(o, 2, 2),
    "plateau": lambda o: Plateau(o, patience=3),
    "subclass": Inverse,
    "chain": lambda o: lr.ChainedScheduler([lr.LinearLR(o), lr.StepLR(o, 4)]),
    "sequence": lambda o: lr.SequentialLR(o, [lr.LinearLR(o), lr.LinearLR(o, 1.0, 0.1, 9)], [3]),
}


@pytest.fixture(autouse=True)
def _session():
    gradsum.init()
    yield
    gradsum.shutdown()


@pytest.fixture
def warned(monkeypatch):
    texts = []
    monkeypatch.setattr(schedules, "warn_of_result", lambda _, text, *a: texts.append(text % a))
    return texts


def make_optimizer():
    return torch.optim.SGD(MODEL.parameters(), lr=0.1)


def take_step(optimizer, scheduler, rates):
    optimizer.step()
    rates.append(optimizer.param_groups[0]["lr"])
    scheduler.step()


def list_uninterrupted(make, steps=12):
    optimizer = make_optimizer()
    scheduler = make(optimizer)
    rates = []
    for _ in range(steps):
        take_step(optimizer, scheduler, rates)
    return pytest.approx(rates)


def train(folder, make, stops, way="before"):
    """Return the rates of launches that end at these steps."""
    rates = []
    for stop in stops:
        optimizer = make_optimizer()
        scheduler = None if way == "after" else make(optimizer)
        state = gradsum.State(model=MODEL, optimizer=optimizer)
        state.autosave(folder)
        scheduler = scheduler or make(optimizer)
        if way == "own loop":
            state.sync()
        for _ in range(state.step, stop) if way == "own loop" else state.steps(stop):
            take_step(optimizer, scheduler, rates)
            if way == "own loop":
                state.step += 1
                state.sync()
        list(state.steps(stop))
    return rates


@pytest.mark.parametrize("way", ["before", "own loop"])
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_forgotten_scheduler_continues(tmp_path, warned, kind, way):
    make = SCHEDULERS[kind]
    assert train(tmp_path, make, [1, 2, 2, 6, 12], way) == list_uninterrupted(make)
    assert not warned


@pytest.mark.parametrize("kind", ["lambda", "step", "cosine", "cycle"])
def test_one_that_is_created_after_loading_continues_with_a_warning(tmp_path, warned, kind):
    make = SCHEDULERS[kind]
    assert train(tmp_path, make, [6, 12], "after") == list_uninterrupted(make)
    assert "continues from there" in warned.pop()


def test_a_scheduler_keeps_the_arguments_of_its_launch(tmp_path):
    train(tmp_path, lambda o: lr.StepLR(o, 100), [5])
    assert train(tmp_path, lambda o: lr.StepLR(o, 6), [7]) == pytest.approx([0.1, 0.01])


WAYS = ["own file", "last_epoch", "offset", "late offset", "replay", "replay inside", "explicit"]


@pytest.mark.parametrize("formula", [decay, hold_then_decay])
@pytest.mark.parametrize("way", [*WAYS, "replay after sync", "state.step", "by hand"])
def test_a_script_that_continues_by_itself_is_left_alone(way, formula):
    def launch(stop, saved, rates):
        def compute(position):
            if way == "state.step":
                return formula(len(rates))
            return formula(position + (start if way == "offset" else 0))

        start = 0
        optimizer = make_optimizer()
        scheduler = lr.LambdaLR(optimizer, compute)
        state = gradsum.State(optimizer=optimizer)
        if saved is not None:
            state.load_state_dict(saved[0])
            start = state.step
            if way == "own file":
                scheduler.load_state_dict(saved[1])
            if way == "last_epoch":
                scheduler = lr.LambdaLR(optimizer, formula, last_epoch=start - 1)
            if way == "late offset":
                scheduler = lr.LambdaLR(optimizer, lambda position: formula(start + position))
            if way == "replay after sync":
                state.sync()
            for _ in range(start if way in ("replay", "replay after sync") else 0):
                scheduler.step()
        for step in state.steps(stop):
            for _ in range(start if (way, step) == ("replay inside", start) else 0):
                scheduler.step()
            if way == "explicit":
                scheduler.last_epoch = step
            if way == "by hand":
                optimizer.param_groups[0]["lr"] = 0.1 * formula(step)
            take_step(optimizer, scheduler, rates)
        return state.state_dict(), scheduler.state_dict()

    rates = []
    saved = None
    for stop in 2, 3, 9, 12:
        saved = launch(stop, saved, rates)
    assert rates == list_uninterrupted(lambda optimizer: lr.LambdaLR(optimizer, formula))


def warm_up_and_hold(step):
    return min((step + 1) / 2, 1, 9 / (step + 1))


def train_with_offset(formulas, stops):
    """Return the rates of launches that read their first step before they create a scheduler."""
    rates = []
    saved = None
    for formula, stop in zip(formulas, stops, strict=True):
        optimizer = make_optimizer()
        start = len(rates)
        scheduler = lr.LambdaLR(optimizer, lambda n, f=formula, start=start: f(start + n))
        state = gradsum.State(optimizer=optimizer)
        if saved is not None:
            state.load_state_dict(saved)
        for _ in state.steps(stop):
            take_step(optimizer, scheduler, rates)
        saved = state.state_dict()
    return rates


@pytest.mark.parametrize("stops", [(1, 12), (3, 12), (2, 3, 5, 9, 12)])
@pytest.mark.parametrize("formula", [hold_then_decay, warm_up_and_hold, lambda n: 0.1 ** (n // 7)])
def test_an_offset_that_is_known_before_loading_counts_once(warned, formula, stops):
    rates = train_with_offset([formula] * len(stops), stops)
    assert rates == list_uninterrupted(lambda optimizer: lr.LambdaLR(optimizer, formula))
    assert not warned


def test_another_schedule_in_a_flat_phase_is_left_alone_with_a_warning(warned):
    rates = train_with_offset([lambda n: 1 if n < 6 else 0, hold_then_decay], (3, 12))
    assert rates == list_uninterrupted(SCHEDULERS["flat lambda"])
    assert "has another schedule than the saved one" in warned.pop()


def train_epochs(folder, stop, where):
    """Return the rates of three epochs of three steps, up to a failure before step ``stop``."""
    rates = []
    optimizer = make_optimizer()
    scheduler = None if where == "new" else lr.StepLR(optimizer, 2)
    sampler = gradsum.ElasticSampler(range(3))
    state = gradsum.State(model=MODEL, optimizer=optimizer, sampler=sampler)
    state.autosave(folder, every=1)
    for _ in state.epochs(3):
        if where == "new":
            scheduler = lr.LambdaLR(optimizer, decay)
        if where == "top":
            scheduler.step()
        for _ in state.batches(DataLoader(range(3), sampler=sampler)):
            if state.step == stop:
                return rates
            optimizer.step()
            rates.append(optimizer.param_groups[0]["lr"])
            if where == "new":
                scheduler.step()
        if where == "end":
            scheduler.step()
    return rates


@pytest.mark.parametrize(
    ("where", "stop"),
    [(where, stop) for where in ("top", "end", "new") for stop in (2, 3, 6)]
    + [("top", 4), ("end", 4)],
)
def test_epochs_resume_with_their_rates(tmp_path, where, stop):
    rates = train_epochs(tmp_path / "parts", stop, where)
    rates += train_epochs(tmp_path / "parts", None, where)
    assert rates == pytest.approx(train_epochs(tmp_path / "whole", None, where))


def test_a_schedule_that_has_ended_may_begin_anew(tmp_path, warned):
    def make(optimizer):
        return lr.OneCycleLR(optimizer, 0.1, total_steps=5)

    rates = train(tmp_path, make, [5, 10], "after")
    assert rates[5:] == rates[:5]
    assert "begins anew" in warned.pop()


@pytest.mark.parametrize("kind", ["lambda", "exponential", "step"])
def test_an_old_checkpoint_continues_or_warns(warned, kind):
    rates = []
    saved = None
    for stop in 6, 12:
        optimizer = make_optimizer()
        scheduler = SCHEDULERS[kind](optimizer)
        state = gradsum.State(optimizer=optimizer)
        if saved is not None:
            state.load_state_dict(saved)
        for _ in state.steps(stop):
            take_step(optimizer, scheduler, rates)
        saved = state.state_dict()
        for (entry,) in saved["gradsum"].values():
            del entry["schedules"]
    if kind == "step":
        assert "does not say how far it had come" in warned.pop()
    else:
        assert rates == list_uninterrupted(SCHEDULERS[kind])
    assert not warned


@pytest.mark.parametrize("way", ["join", "one file", "one file, late"])
def test_a_rank_gets_the_progress_with_the_state(way):
    make = SCHEDULERS["lambda"]
    optimizer = make_optimizer()
    scheduler = make(optimizer)
    state = gradsum.State(optimizer=optimizer)
    for _ in state.steps(6):
        take_step(optimizer, scheduler, [])
    saved = state.state_dict()

    def work(client):
        is_first = client.session.rank == 0
        optimizer = make_optimizer()
        scheduler = None if "late" in way else make(optimizer)
        state = State(client, {"optimizer": optimizer})
        if way == "join":
            for _ in range(6 if is_first else 0):
                take_step(optimizer, scheduler, [])
                state.step += 1
            state._hand_over(Standing(not is_first, not is_first, (0, 0, False), False))
        elif is_first:
            state.load_state_dict(copy.deepcopy(saved))
        scheduler = scheduler or make(optimizer)
        rates = []
        for _ in range(2) if way == "join" else state.steps(8):
            take_step(optimizer, scheduler, rates)
        return rates

    assert NaiveCluster(2).run(work) == [pytest.approx([0.07, 0.065])] * 2


def test_a_scheduler_within_horovods_training_function_survives_a_reset():
    optimizer = make_optimizer()
    rates = []

    @hvd.elastic.run
    def train_until_reset(state):
        scheduler = SCHEDULERS["lambda"](optimizer)
        while len(rates) < 12:
            take_step(optimizer, scheduler, rates)
            if len(rates) == 6:
                raise hvd.elastic.HostsUpdatedInterrupt

    train_until_reset(hvd.elastic.TorchState(optimizer=optimizer))
    assert rates == list_uninterrupted(SCHEDULERS["lambda"])


def test_steps_and_saves_search_no_objects(tmp_path, monkeypatch):
    searches = []
    monkeypatch.setattr(schedules, "find_schedulers", lambda parts: searches.append(1) or [])
    train(tmp_path, SCHEDULERS["step"], [5])
    assert len(searches) == 1
