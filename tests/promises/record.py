"""Prints the part of this tree's interface that its manual shows. Each release records it once:

PYTHONPATH=$PWD/src:$PWD python -m tests.promises.record > tests/promises/VERSION.json
"""

import json
import re
import tempfile
from pathlib import Path

import torch

from tests.promises.interface import read_interface
from tests.support import ROOT

CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
SECTIONS = {"keys of gradsum status": "status --json", "keys of gradsum top": "JSON of gradsum top"}
"""The keys of a command count only in the sections that contain this text."""

INHERITED = {*dir(torch.nn.Module()), *dir(OSError()), *dir(()), *dir(torch.optim.Optimizer)}
INHERITED -= {"state_dict", "load_state_dict", "step"}
"""The attributes that Python and torch promise."""

COINCIDENCES = {
    "arguments of gradsum.Policy": "slack window",
    "attributes of gradsum.DistributedDataParallel": "synchronize",
    "attributes of gradsum.DistributedOptimizer": "state",
    "attributes of gradsum.ElasticSampler": "divide",
    "attributes of gradsum.ElasticStream": "divide",
    "attributes of gradsum.Pipeline": "blocks",
    "attributes of gradsum.Pipeline.plan": "microbatches",
    "attributes of gradsum.Policy": "slack window",
    "attributes of gradsum.State": "sampler",
    "attributes of gradsum.horovod.elastic.ObjectState": "save sync",
    "attributes of gradsum.horovod.elastic.TorchState": "save sync",
    "attributes of gradsum.push_pull_async": "poll",
    "keys of gradsum status": "bytes job",
    "keys of gradsum status service": "release",
    "names of gradsum.deploy.ray_service": "ConfigError Unreachable",
    "names of gradsum.errors": "shorten",
    "names of gradsum.horovod": "Adasum",
    "names of gradsum.torch": "FSDP UsageError default",
}
"""The manual has these words, but with another meaning."""


def read_pages():
    pages = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    return [page.read_text() for page in pages if page.parent.name != "internals"]


def has_word(text, word):
    return re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", text) is not None


def join_code(texts):
    return "\n".join(piece for text in texts for piece in CODE.findall(text))


def get_spelling(place, name):
    """Return a name as the manual has it, which gives the forms of Horovod's calls by a rule."""
    if "gradsum.horovod" in place and name != "sparse_allreduce_async":
        return re.sub(r"^grouped_|(_async)?_?$", "", name)
    return name


def select_code(place, pages):
    """Return the manual's code that can describe a place, such as the pages that name a class."""
    for start, text in SECTIONS.items():
        if place.startswith(start):
            sections = (section for page in pages for section in page.split("\n#"))
            return join_code(section for section in sections if text in section)
    if place.startswith(("arguments", "attributes")) and "gradsum.horovod" not in place:
        path = [name for name in place.split(".")[1:] if name not in ("deploy", "errors", "moe")]
        pages = [page for page in pages if all(has_word(page, name) for name in path)]
    return join_code(pages)


def is_shown(place, name, code):
    if name in COINCIDENCES.get(place, "").split():
        return False
    if place.startswith("modules"):
        return has_word(code, f"{place.split()[-1]}.{name}")
    if place.startswith("attributes"):
        return name not in INHERITED and re.search(rf"[.`]{name}\b", code) is not None
    return place == "exit codes" or has_word(code, get_spelling(place, name))


def has_shown_default(place, name, default, code):
    function = place.rpartition(".")[2]
    return re.search(rf"`{function}\([^`]*\b{name}={re.escape(str(default))}[,)]", code) is not None


def is_reachable(place, record):
    """Return whether the record has the function or class to which a place belongs."""
    if not place.startswith(("arguments", "attributes")):
        return True
    owner, _, name = place.split()[-1].rpartition(".")
    return any(name in record.get(f"{kind} of {owner}", ()) for kind in ("names", "attributes"))


def select_documented(interface, pages):
    record = {}
    for place in sorted(interface, key=lambda place: place.split()[-1].split(".")):
        code = select_code(place, pages)
        entries = {
            name: value for name, value in interface[place].items() if is_shown(place, name, code)
        }
        if place.startswith("arguments"):
            entries = {
                name: default if has_shown_default(place, name, default, code) else None
                for name, default in entries.items()
            }
        if entries and is_reachable(place, record):
            record[place] = entries
    return record


def main():
    with tempfile.TemporaryDirectory() as folder:
        record = select_documented(read_interface(Path(folder)), read_pages())
    lines = [f"{json.dumps(place)}: {json.dumps(record[place])}" for place in sorted(record)]
    print("{\n" + ",\n".join(lines) + "\n}")


if __name__ == "__main__":
    main()
