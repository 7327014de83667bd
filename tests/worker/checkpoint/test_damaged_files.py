"""A damaged or crafted checkpoint loads the right values or raises one of gradsum's errors."""

import enum
import io
import json
import pickle
import random
import tracemalloc
import zipfile

import numpy as np
import pytest
import torch
from numpy.lib import format as npy
from torch.distributed.checkpoint import metadata as dcp

import gradsum
from gradsum.errors import MismatchError, UsageError
from gradsum.proto.tables import TableSpec
from gradsum.worker.elastic.checkpoint.pretrained import _Files
from gradsum.worker.elastic.checkpoint.storage import Reader
from gradsum.worker.embeddings.checkpoint import _verify

SAVED = torch.nn.Linear(8, 8)


def flip_bits(path, count):
    """Yield after changing one bit of a file, ``count`` times."""
    intact, rng = path.read_bytes(), random.Random(0)
    for _ in range(count):
        data = bytearray(intact)
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        path.write_bytes(data)
        yield


def loads_right(folder):
    """Return whether the checkpoint loads, which must then give the saved weights."""
    try:
        gradsum.load_checkpoint(folder, model := torch.nn.Linear(8, 8))
    except (UsageError, MismatchError) as error:
        assert not isinstance(error.__cause__, MemoryError)
        return False
    assert all(map(torch.equal, model.parameters(), SAVED.parameters(), strict=True))
    return True


@pytest.fixture
def index(tmp_path):
    gradsum.save_checkpoint(tmp_path / "saved", SAVED)
    return tmp_path / "saved" / ".metadata"


def test_every_wrong_bit_of_an_index_is_refused(index):
    assert not any(loads_right(index.parent) for _ in flip_bits(index, 300))


def test_an_index_without_a_checksum_is_validated(index):
    index.write_bytes(index.read_bytes().rpartition(b"\ngradsum sha256")[0])
    assert loads_right(index.parent)
    assert sum(loads_right(index.parent) for _ in flip_bits(index, 300)) < 100


def rewrite_enums(index, reduce):
    """Pickle an index again, with ``reduce(member)`` for the members of enums."""
    metadata = pickle.loads(index.read_bytes())

    class Pickler(pickle.Pickler):
        def reducer_override(self, value):
            return reduce(value) if isinstance(value, enum.Enum) else NotImplemented

    with index.open("wb") as file:
        Pickler(file).dump(metadata)


@pytest.mark.parametrize("by_name", [True, False], ids=["3.11.2", "3.11.7"])
def test_an_index_loads_however_python_pickled_its_enums(index, by_name):
    rewrite_enums(
        index, lambda it: (getattr, (type(it), it.name)) if by_name else (type(it), (it.value,))
    )
    assert (b"getattr" in index.read_bytes()) == by_name
    assert loads_right(index.parent)


@pytest.mark.parametrize("owner", [None, dcp.Metadata], ids=["enum", "class"])
def test_an_index_reads_no_other_attribute(index, owner):
    rewrite_enums(index, lambda it: (getattr, (owner or type(it), "__init__")))
    with pytest.raises(UsageError, match="unexpected attribute '__init__'"):
        gradsum.load_checkpoint(index.parent, torch.nn.Linear(8, 8))


def test_a_wrong_bit_in_a_tensor_is_refused(index):
    (path,) = index.parent.glob("*.distcp")
    data = bytearray(path.read_bytes())
    data[data.index(SAVED.weight.detach().numpy().tobytes()) + 100] ^= 1
    path.write_bytes(data)
    with pytest.raises(UsageError, match=r"unreadable data for 'model\.weight'"):
        gradsum.load_checkpoint(index.parent, torch.nn.Linear(8, 8))


def test_no_wrong_bit_in_the_archive_of_a_tensor_changes_its_values(index):
    (path,), reader = index.parent.glob("*.distcp"), Reader(index.parent)
    intact, refused = path.read_bytes(), 0
    entry = intact.index(b"archive/data/0", intact.index(b"PK\1\2")) - 46
    for bit in range(8 * entry, 8 * (entry + 60)):
        data = bytearray(intact)
        data[bit // 8] ^= 1 << bit % 8
        path.write_bytes(data)
        try:
            assert torch.equal(reader.read(("model", "weight")), SAVED.weight)
        except UsageError:
            refused += 1
    assert refused > 200


@pytest.mark.parametrize("name", ["../{}", "{folder}/{}", "", ".."])
def test_an_index_names_files_of_its_directory_only(index, name):
    (data,), metadata = index.parent.glob("*.distcp"), pickle.loads(index.read_bytes())
    outside = data.rename(index.parent.with_name(data.name))
    for location in metadata.storage_data.values():
        location.relative_path = name.format(outside.name, folder=outside.parent)
    index.write_bytes(pickle.dumps(metadata))
    with pytest.raises(UsageError, match="not the name of a file in this directory"):
        gradsum.load_checkpoint(index.parent, torch.nn.Linear(8, 8))


def test_an_index_cannot_claim_more_than_the_files_hold(index):
    metadata = pickle.loads(index.read_bytes())
    entry = metadata.state_dict_metadata["model.bias"]
    entry.size = entry.chunks[0].sizes = torch.Size([1 << 40])
    long_string, far_memo = b"\x8e" + (1 << 32).to_bytes(8, "little"), b"Nr\0\0\0\x10."
    tracemalloc.start()
    try:
        for content in (pickle.dumps(metadata), long_string, far_memo):
            index.write_bytes(content)
            assert not loads_right(index.parent)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "text",
    [
        *(json.dumps({"weight_map": {"w": name}}) for name in ("../w", "/w", "a/../../w", "", 1)),
        *("", "[]", "{}", '{"weight_map": ["w"]}', "[" * 100_000),
    ],
    ids=range(10),
)
def test_an_invalid_index_of_safetensors_is_refused(tmp_path, text):
    (tmp_path / "model.safetensors.index.json").write_text(text)
    with pytest.raises(UsageError, match=r"model\.safetensors\.index\.json"):
        _Files(str(tmp_path))


def verify_table(path):
    work = _verify(TableSpec("t", 2, 2, optimizer="adagrad"), path, takes_rule=False)
    while True:
        try:
            next(work)
        except StopIteration as stop:
            return stop.value


@pytest.mark.parametrize("member", ["step", "weight"])
def test_a_table_cannot_claim_more_than_its_file_holds(tmp_path, member):
    with zipfile.ZipFile(path := tmp_path / "t.npz", "w") as archive:
        for name, shape in ({"weight": (2, 2), "step": ()} | {member: (1 << 40,)}).items():
            header = {"descr": "<f4", "fortran_order": False, "shape": shape}
            npy.write_array_header_1_0(buffer := io.BytesIO(), header)
            archive.writestr(f"{name}.npy", buffer.getvalue() + bytes(16))
    with pytest.raises(UsageError, match=f"{member} has the wrong size"):
        (verify_table if member == "step" else gradsum.HostedEmbedding.read_weight)(path)


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_a_table_with_a_wrong_bit_is_refused_or_whole(tmp_path, save):
    weight, path = np.arange(4, dtype="f4").reshape(2, 2), tmp_path / "t.npz"
    save(path, step=5, origin=7, weight=weight, sum=weight)
    refused = 0
    for _ in flip_bits(path, 600):
        try:
            assert verify_table(path) == (5, 7, ("weight", "sum"), "adagrad")
            assert np.array_equal(gradsum.HostedEmbedding.read_weight(path), weight)
        except UsageError, MismatchError:
            refused += 1
    assert 200 < refused < 600
