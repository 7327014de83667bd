"""No decision reads the user's source or bytecode, except the feature cache's keys."""

import re

FOLDERS = ("deploy", "proto", "scheduler", "server", "src", "worker")
READS_CODE = re.compile(
    r"^ *(?:import|from) (ast|dis|linecache|opcode|symtable|tokenize)\b"
    r"|\b(co_code|co_names|co_consts|co_freevars|getclosurevars|findsource|get_?source\w*)\b",
    re.MULTILINE,
)
KEYS = {"worker/freezing/fingerprint.py", "worker/freezing/outer_state.py"}
OF_TORCH = {
    ("worker/compat/ddp.py", "getclosurevars"),  # the hook inside torch's 16-bit wrapper
    ("worker/compat/stack.py", "co_consts"),  # whether this release has a variable
}


def read_sources(repository):
    files = (file for folder in FOLDERS for file in (repository / folder).rglob("*.py"))
    return {file.relative_to(repository).as_posix(): file.read_text("utf-8") for file in files}


def test_only_the_feature_cache_reads_source_or_bytecode(repository):
    sources = read_sources(repository)
    found = {
        (path, module or name)
        for path, source in sources.items()
        for module, name in READS_CODE.findall(source)
    }
    assert {(path, name) for path, name in found if path not in KEYS} == OF_TORCH
    assert {path for path, _ in found} >= KEYS


def test_only_the_adapters_of_libraries_read_the_variables_of_frames(repository):
    sources = read_sources(repository)
    readers = {path for path, source in sources.items() if re.search(r"\bf_locals\b", source)}
    assert readers == {
        "src/_gradsum_autoload.py",
        "worker/compat/fsdp_reduce.py",
        "worker/compat/stack.py",
    }
