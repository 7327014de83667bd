"""A model with a FeatureCache against a copy without one."""

import collections
import copy
import os
import pathlib
import shutil
import subprocess
import sys
import types

import numpy as np
import pytest
import torch
from torch import nn

import gradsum
from gradsum.errors import UsageError
from gradsum.worker.data_parallel.optimizer.distributed import wrap
from gradsum.worker.freezing.feature_cache import FeatureCache
from gradsum.worker.freezing.fingerprint import _hash_class
from gradsum.worker.freezing.samples import hash_tokens
from gradsum.worker.freezing.store import Store
from tests.support import PROCESS_LIMIT
from tests.worker import pipelines
from tests.worker.freezing.cache_runs import ROWS, Encoder, compare, make_batches
from tests.worker.naive import NaiveCluster

SCALE = 1.0


@pytest.fixture
def attach(tmp_path):
    caches = []

    def attach(model, **options):
        caches.append(FeatureCache(model, tmp_path, **{"adaptive": False, **options}))
        return caches[-1]

    yield attach
    for cache in caches:
        cache.close()


@pytest.fixture
def warned(monkeypatch):
    messages = []
    target = "gradsum.worker.freezing.feature_cache._log.warning"
    monkeypatch.setattr(target, lambda _, message: messages.append(message))

    def warned(*parts):
        assert len(messages) == len(parts), messages
        assert all(map(str.__contains__, messages, parts, strict=True)), messages

    return warned


@pytest.mark.parametrize("left", [False, True])
def test_shuffled_and_padded_samples_hit_and_are_extended(attach, warned, left):
    stats = attach(model := Encoder()).stats
    compare(model, make_batches(0, left=left))
    compare(model, make_batches(0, left=left), tolerance=0)
    assert compare(model, make_batches(1, left=left)) == 0
    assert (stats.hits, stats.misses) == (24, 12)
    assert compare(model, make_batches(2, 16, left)) == 4 * 3
    model.layers[:6].requires_grad_(False).eval()
    first, *rest = make_batches(3, 16, left)
    compare(model, [first])
    assert compare(model, rest) == 12 * 3
    assert compare(model, make_batches(4, 16, left)) == 0
    assert (stats.extended, stats.misses) == (16, 16)
    warned()


@pytest.mark.parametrize(
    "change",
    [
        lambda m: m.load_state_dict(Encoder(seed=1).state_dict()),
        lambda m: m.layers[1].linear.weight.data[3, 3].add_(1),
        lambda m: m.layers[2].shift.add_(1),
        lambda m: m.embedding.weight.data.mul_(2),
        lambda m: setattr(m.layers[1], "scale", 2.0),
        lambda m: m.double(),
        lambda m: m.layers[1].requires_grad_(),
        lambda m: m.embedding.requires_grad_(),
        lambda m: m.layers[1].linear.register_forward_hook(lambda _, x, y: -y),
    ],
)
def test_no_stale_feature_is_served(attach, change):
    stats = attach(model := Encoder()).stats
    compare(model, [*make_batches(0, 4)] * 2)
    change(model)
    compare(model, make_batches(0, 4))
    assert stats.hits == 4


@pytest.mark.parametrize("context", [torch.inference_mode, lambda: torch.autocast("cpu")])
def test_inference_and_autocast_have_their_own_features(attach, warned, context):
    stats = attach(model := Encoder()).stats
    compare(model, make_batches(0, 4))
    with context():
        compare(model, [*make_batches(0, 4)] * 3, tolerance=0)
    assert stats.hits >= 8
    warned()


@pytest.mark.parametrize(
    ("extra", "mode", "warnings"),
    [
        (lambda _, x: x + 1e-3 * x.mean(0), None, ["mix samples"]),
        (lambda _, x: x + torch.rand_like(x), None, ["random"]),
        (lambda _, x: x + x.mean(1, keepdim=True), None, []),
        (lambda _, x: x / x.shape[1], None, []),
        (lambda block, x: setattr(block, "loss", x.sum()) or x, None, ["its own state"]),
        (lambda block, x: x + block.shift.add_(0.1), None, ["its own state"]),
        (None, "unmasked", ["depends on padding"]),
        (None, "between", ["reads the output of block 0"]),
        (None, "keep", ["reads the output of block 0"]),
        pytest.param(None, "checkpoint", ["checkpointing"], marks=pytest.mark.long),
    ],
)
def test_unusual_models_get_the_right_features(attach, warned, extra, mode, warnings):
    attach(model := Encoder(extra))
    compare(model, [*make_batches(0), *make_batches(1)], mode=mode)
    warned(*warnings)


def test_a_loss_that_begins_to_use_padding_is_refused(attach):
    attach(model := Encoder())
    compare(model, [*make_batches(0, 4)] * 2)
    with pytest.raises(UsageError, match="padded positions"):
        compare(model, make_batches(0, 4), mode="unmasked")
    compare(model, make_batches(0, 4), mode="unmasked")


def test_detached_features_hit_only_where_they_save_the_work(attach, warned):
    stats = attach(model := Encoder()).stats
    for batch in [*make_batches(0, 4)] * 6:
        ROWS.clear()
        model(**batch).detach()
    assert not ROWS
    assert (stats.hits, stats.misses) == (9, 15)  # the unpadded sample keeps its key
    warned("ignore_padding=True")


def test_alternating_configurations_both_save_the_work(attach, warned):
    attach(model := Encoder())
    for _ in range(3):
        computed = 0
        for model.layers[1].scale in (1.0, 2.0):
            computed += compare(model, make_batches(0, 4))
    assert computed == 0
    warned()


def rescale(x, options):
    return x * SCALE * options.gain


def test_keys_cover_the_outer_values_that_the_code_names(attach, warned, monkeypatch):
    options, table, offset = types.SimpleNamespace(gain=1, step=0), {"a": [torch.ones(8)]}, 0

    class Extra(nn.Module):
        activation = "tanh"

        @torch.no_grad()
        def forward(self, _, x):
            return self.activate(rescale(x, options)) + offset

        def activate(self, x):
            return getattr(x, self.activation)() + sum(table[key][0] for key in "a")

    def change_closure():
        nonlocal offset
        offset = 1

    stats = attach(model := Encoder(Extra())).stats
    changes = [
        lambda: None,
        lambda: monkeypatch.setitem(globals(), "SCALE", 2.0),
        lambda: setattr(options, "gain", 2),
        lambda: setattr(Extra, "activation", "sin"),
        lambda: table["a"][0].data.add_(1),
        lambda: monkeypatch.setitem(globals(), "rescale", lambda x, _: -x),
        change_closure,
    ]
    for count, change in enumerate(changes, 1):
        change()
        for options.step in range(2):
            compare(model, make_batches(0, 4))
        assert stats.hits == stats.misses == 4 * count
    warned()
    for _ in range(4):
        offset += 1
        compare(model, make_batches(0, 4))
    warned("change in every step")


@pytest.mark.parametrize("warning", ["modifies", "assigns"])
def test_a_block_that_writes_outer_state_runs_once_per_pass(attach, warned, warning):
    losses = []

    def assign(_, x):
        nonlocal losses
        losses = [*losses, x.sum()]
        return x

    def append(_, x):
        losses.append(x.sum())
        return x

    attach(model := Encoder(assign if warning == "assigns" else append))
    for batch in [*make_batches(0, 4)] * 3:
        losses.clear()
        model(**batch).sum().backward()
        assert len(losses) == 1
    warned(warning)


def test_a_global_forward_hook_is_not_skipped(attach, warned):
    attach(model := Encoder())
    compare(model, [*make_batches(0, 4)] * 2)
    register = nn.modules.module.register_module_forward_hook
    with register(lambda module, _, y: -y if isinstance(module, nn.Linear) else y):
        compare(model, make_batches(0, 4))
    warned("global forward hook")


def test_keys_cover_the_environment_if_the_code_reads_it(attach, warned, monkeypatch):
    stats = attach(model := Encoder(lambda _, x: x + int(os.getenv("TEST_OFFSET", "0")))).stats
    for count in (1, 2):
        monkeypatch.setenv("TEST_OFFSET", str(count))
        compare(model, [*make_batches(0, 4)] * 3)
        assert (stats.hits, stats.misses) == (8 * count, 4 * count)
    warned()


def test_a_block_that_reads_a_file_is_not_cached(attach, warned, tmp_path):
    name = str(path := tmp_path / "offset")
    attach(model := Encoder(lambda _, x: x + int(pathlib.Path(name).read_text())))
    for offset in "0001":
        path.write_text(offset)
        compare(model, make_batches(0, 4))
    warned("may read a file")


def test_verification_finds_state_outside_the_model(attach, warned, monkeypatch):
    monkeypatch.setattr(np, "gain", [0], raising=False)
    stats = attach(model := Encoder(lambda _, x: x + np.gain[0])).stats
    compare(model, make_batches(0))
    np.gain[0] = 1
    compare(model, make_batches(0))
    assert not stats.enabled
    warned("differ from recomputed")


class Slotted:
    __slots__ = ("gain",)


class Indexed:
    def __init__(self):
        self.items = {}

    def __getitem__(self, key):
        return self.items[key]

    def __setitem__(self, key, value):
        self.items[key] = value


@pytest.mark.parametrize("way", ["deque", "list", "dict", "array", "UserDict", "index", "slot"])
def test_a_block_that_reads_what_keys_miss_is_not_cached(attach, warned, monkeypatch, way):
    holder = {
        "deque": collections.deque([0, 0]),
        "list": [0] * 999,
        "dict": dict.fromkeys(range(300), 0),
        "array": np.zeros(999),
        "UserDict": collections.UserDict(),
        "index": Indexed(),
        "slot": Slotted(),
    }[way]
    monkeypatch.setitem(globals(), "SCALE", values := holder)
    if way == "slot":
        holder.gain = values = [0]
        model = Encoder(lambda _, x: x + SCALE.gain[0])
    else:
        model = Encoder(lambda _, x: x + SCALE[0])
    attach(model)
    for values[0] in 0, 0, 1:
        computed = compare(model, make_batches(0, 4))
    assert computed == 2 * 4  # only the block before it is skipped
    warned(f"reads an object of type {type(holder).__name__}")


def test_a_block_that_reads_through_a_bound_method_is_not_cached(attach, warned):
    offsets = {}
    find = offsets.get
    attach(model := Encoder(lambda _, x: x + find(0)))
    for offsets[0] in 0, 0, 1:
        compare(model, make_batches(0, 4))
    warned("reads an object of type dict")


@pytest.mark.parametrize("way", ["name", "library"])
def test_unkeyed_state_gives_no_stale_batch(attach, warned, monkeypatch, way):
    holder, read = {
        "name": (types.SimpleNamespace(), lambda _, x: x + getattr(SCALE, "GAIN".lower())[0]),
        "library": (np, lambda _, x: x + np.gain[0]),
    }[way]
    monkeypatch.setitem(globals(), "SCALE", holder)
    monkeypatch.setattr(holder, "gain", values := [0, 0], raising=False)
    stats = attach(model := Encoder(read)).stats
    compare(model, [*make_batches(0, 4)] * 3)
    values[1] = 1  # harmless, which one sample shows
    assert compare(model, [*make_batches(0, 4)] * 2) == 3
    values[0] = 1
    compare(model, make_batches(0, 4))
    assert not stats.enabled
    warned("differ from recomputed ones;")


def test_stale_batches_that_the_periodic_check_finds_are_an_error(attach, monkeypatch):
    monkeypatch.setattr(sys.modules[FeatureCache.__module__], "_VERIFY_EVERY", 4)
    attach(model := Encoder(lambda _, x: x + torch.initial_seed()), ignore_padding=False)
    for seed in 0, 0, 1, 1, 1:
        torch.manual_seed(seed)
        model(**next(make_batches(0, 4)))
    with pytest.raises(UsageError, match="up to 3 earlier batches had wrong features"):
        model(**next(make_batches(0, 4)))


def test_a_change_is_no_error_if_every_batch_was_verified(attach, warned, monkeypatch):
    monkeypatch.setattr(sys.modules[FeatureCache.__module__], "_VERIFY_EVERY", 1)
    attach(model := Encoder(lambda _, x: x + torch.initial_seed()), ignore_padding=False)
    for seed in 0, 0, 0, 1, 1:
        torch.manual_seed(seed)
        model(**next(make_batches(0, 4)))
    warned("differ from recomputed ones;")


@pytest.mark.parametrize("way", ["frozen model", "no_grad"])
@pytest.mark.parametrize("ignore_padding", [None, True])
def test_a_backbone_without_gradients_hits_or_says_why_not(attach, warned, way, ignore_padding):
    model = Encoder() if way == "no_grad" else Encoder().requires_grad_(False).eval()
    stats = attach(model, ignore_padding=ignore_padding).stats
    with torch.set_grad_enabled(way != "no_grad"):
        compare(model, [*make_batches(0)] * 2)
        warned()
        compare(model, make_batches(1, size=2))
    assert (stats.misses == 12) == bool(ignore_padding)
    warned(*[] if ignore_padding else ["ignore_padding=True"])


@pytest.mark.parametrize("fault", ["truncated", "flipped", "another model", "full", "training"])
def test_bad_input_costs_one_warning(attach, warned, monkeypatch, fault):
    cache = attach(model := Encoder())
    compare(model, make_batches(0))
    path = cache._store.path
    (value,) = cache._store._connect().execute("SELECT value FROM features").fetchall()[0]
    cache.close()
    if fault == "truncated":
        os.truncate(path, path.stat().st_size // 2)
    elif fault == "flipped":
        path.write_bytes(path.read_bytes().replace(value, value[:-1] + bytes([value[-1] ^ 1])))
    elif fault == "full":
        usage = shutil.disk_usage(path)._replace(free=0)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    attach(model := Encoder(seed=fault == "another model"))
    compare(model.train() if fault == "training" else model, make_batches(1, 16))
    warned("damaged" if fault in ("truncated", "flipped") else fault)


def test_augmentation_pauses_the_cache_until_samples_repeat(attach, warned):
    model = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.ReLU(True), nn.Flatten())
    stats = attach(model.requires_grad_(False).eval(), patience=8).stats
    batches = [{"input": torch.randn(4, 1, 5, 5)} for _ in range(5)]
    compare(model, batches)
    assert (stats.misses, stats.enabled) == (8, False)
    compare(model, batches[:1] * 16)
    assert stats.enabled
    warned("augmentation")


def test_the_cache_turns_off_when_loading_is_slower(attach, warned, monkeypatch):
    clock = iter([0, 1e12, 1e12] * 99)
    stats = attach(model := Encoder(), adaptive=True).stats
    compare(model, make_batches(0))
    monkeypatch.setattr(sys.modules[FeatureCache.__module__], "_read_clock", lambda _: next(clock))
    compare(model, make_batches(1))
    assert not stats.enabled
    warned("slower")


def test_a_full_store_keeps_its_limit_and_evicts_other_prefixes(tmp_path):
    store = Store(tmp_path, 0, 1 << 20, (messages := set()).add)
    for prefix in b"a", b"b":
        values = {prefix + bytes([i]): os.urandom(40_000) for i in range(40)}
        store.write(values, b"", prefix, [])
        found = store.read(list(values))
        assert len(found) > 15
        assert found.items() <= values.items()
        assert store.path.stat().st_size <= 1 << 20
    assert len(messages) == 1
    store._connect().execute("PRAGMA max_page_count = 1")  # SQLite then reports a full disk
    store._max_pages *= 9
    store.write({b"large": bytes(1 << 20)}, b"", b"b", [])
    assert any("disk is full" in message for message in messages)
    assert store.read([b"large", *values]) == found
    store.close()


def test_the_store_keeps_its_memory_limit(tmp_path):
    script = """if True:
        import os, sys, psutil
        from gradsum.worker.freezing.store import Store
        store, value = Store(sys.argv[1], 64 << 20, 1 << 30, sys.exit), os.urandom(40_000)
        store.write({b"first": value}, b"", b"", [])
        before = psutil.Process().memory_info().rss
        batches = [[b"%d %d" % (i, j) for j in range(16)] for i in range(400)]  # 256 MB
        for keys in batches:
            store.write(dict.fromkeys(keys, value), b"", b"", [])
        assert all(len(store.read(keys)) == 16 for keys in batches)
        print((psutil.Process().memory_info().rss - before) / (64 << 20))
    """
    output = subprocess.check_output(
        [sys.executable, "-c", script, tmp_path], timeout=PROCESS_LIMIT
    )
    assert 0.5 < float(output) <= 1.05


def test_a_temporary_store_is_private_and_deleted_by_its_last_user(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    first, second = (Store(None, 0, 1 << 20, pytest.fail) for _ in range(2))
    first.write({b"key": b"value"}, b"", b"a", [])
    first.close()
    assert second.read([b"key"]) == {b"key": b"value"}
    second.close()
    assert not second.path.exists()
    second.path.parent.chmod(0o755)
    with pytest.raises(UsageError, match="private"):
        FeatureCache(Encoder())


def test_features_outlive_an_upgrade_of_gradsum_but_not_of_torch(attach, monkeypatch):
    def count_hits(package, version):
        monkeypatch.setattr(package, "__version__", version)
        _hash_class.cache_clear()
        model = Encoder()
        model.layers[0].compression = gradsum.Compression
        stats = attach(model).stats
        compare(model, make_batches(0))
        return stats.hits

    try:
        assert count_hits(gradsum, "0.2.0") == 0
        assert count_hits(gradsum, "9.0.0") == 12
        assert _hash_class(gradsum.Compression).hex()[:16] == "f3470aa0d1b62b13"  # as in 0.2.0
        assert count_hits(torch, f"{torch.__version__}.1") == 0
    finally:
        _hash_class.cache_clear()


def test_token_hashes_are_exact_and_cover_the_last_bit():
    x = torch.randn(3, 5, 384)
    before = hash_tokens(x)
    assert torch.equal(hash_tokens(x[1:2, :3]), before[1:2, :3])
    x.view(torch.int32)[1, 2, 7] ^= 1
    assert (hash_tokens(x) != before).any(2).nonzero().tolist() == [[1, 2]]


def make_transformer(name, attention="sdpa"):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 3, "vocab_size": 99}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(name, pad_token_id=0, use_cache=False, **sizes)
    torch.manual_seed(0)
    auto = transformers.AutoModelForSequenceClassification
    model = auto.from_config(config, attn_implementation=attention)
    for key, parameter in model.named_parameters():
        parameter.requires_grad_(".2." in key)
    return model.eval()


@pytest.mark.long
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("name", ["bert", "gpt2", "llama", "mixtral"])
def test_hugging_face_models(attach, warned, name, attention):
    stats = attach(model := make_transformer(name, attention)).stats
    for seed, size in enumerate([4, 4, 9, 1, 2]):
        compare(model, make_batches(seed, size=size))
        model.config.problem_type = "regression"  # as the first pass with labels does
    assert (stats.hits, stats.misses) == (48, 12)
    compare(model, make_batches(0), output_hidden_states=True)
    if name == "mixtral":
        compare(model, make_batches(0), output_router_logits=True)
    compare(model, make_batches(0))
    assert stats.hits == 60
    for seed in range(3):
        compare(model, make_batches(seed, left=True))
    if name == "bert":  # it classifies the first position, which is now padding
        warned("hidden states", "depends on padding")
    else:
        model(**next(make_batches(0)), use_cache=True)
        warned("hidden states", "use_cache=False")


@pytest.mark.long
def test_another_process_hits(attach, tmp_path, repository):
    stats = attach(model := make_transformer("bert")).stats
    script = (
        "from tests.worker.freezing.test_feature_cache import *; model = make_transformer('bert');"
        "FeatureCache(model, sys.argv[1]); compare(model, make_batches(0))"
    )
    command = [sys.executable, "-c", script, tmp_path]
    subprocess.run(command, cwd=repository, check=True, timeout=PROCESS_LIMIT)
    compare(model, make_batches(1))
    assert (stats.hits, stats.misses) == (12, 0)


@pytest.mark.long
@pytest.mark.parametrize(("name", "cut"), [("toy", 3), ("toy", 1), ("bert", 2)])
def test_the_first_stage_of_a_pipeline_hits(attach, warned, name, cut):
    batches = [batch for seed in range(3) for batch in make_batches(seed, size=6)]
    if name == "toy":
        model = pipelines.LanguageModel().requires_grad_(False).eval()
        model.layers[2:].requires_grad_()
    else:
        model = make_transformer(name)
    for batch in batches:
        ids = batch["input_ids"].remainder_(16)
        tokens = ids.masked_fill(batch["attention_mask"] == 0, -100)
        batch["labels"] = tokens if name == "toy" else ids[:, 0] % 2

    def train(client, is_cached):
        pipe = pipelines.make_pipe(client, model, batches[0], stages=2, cut=[[cut]])
        cache = attach(pipe.model) if is_cached else None
        losses = [pipe.step(**batch).item() for batch in batches]
        hits = cache and cache.stats.hits
        pipe.evaluate(**batches[0])
        return losses, hits

    (expected, _), _ = NaiveCluster(2).run(lambda client: train(client, False))
    found = NaiveCluster(2).run(lambda client: train(client, True))
    warned()
    pipelines.assert_same(found, [(expected, 24), (expected, 0)])


@pytest.mark.long
@pytest.mark.parametrize("cross_barrier", [False, True])
def test_ranks_of_a_distributed_optimizer_share_features(attach, warned, cross_barrier):
    original = Encoder()

    def train(client, is_cached):
        model = copy.deepcopy(original)
        cache = attach(model) if is_cached else None
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        optimizer = wrap(client, optimizer, model=model, cross_barrier=cross_barrier)
        for epoch in range(4):
            for batch in list(make_batches(epoch, 16))[client.session.rank :: 2]:
                optimizer.zero_grad()
                model(**batch).mean().backward()
                optimizer.step()
            model.state_dict()  # waits for the other rank
        return model.state_dict(), cache and cache.stats.hits

    (expected, _), _ = NaiveCluster(2).run(lambda client: train(client, False))
    found = NaiveCluster(2).run(lambda client: train(client, True))
    warned()
    pipelines.assert_same(found, [(expected, 24)] * 2)
