"""Labelled sentences for the freezing example: film reviews, or your own file.

The film sentences come from the Rotten Tomatoes reviews of Pang and Lee (2004). At least 20 people
rated each for C. J. Hutto and Eric Gilbert, "VADER: A Parsimonious Rule-based Model for Sentiment
Analysis of Social Media Text", ICWSM 2014. pip downloads them with the source archive of
vaderSentiment (MIT license), without installing it.
"""

import hashlib
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import torch

Sample = tuple[str, int]

RELEASE = "vaderSentiment-3.3.2"
SHA256 = "5d7c06e027fc8b99238edb0d53d970cf97066ef97654009890b83703849632f9"


def download_archive() -> Path:
    """Return the verified archive from torch's download cache, and fetch it if necessary."""
    path = Path(torch.hub.get_dir(), f"{RELEASE}.tar.gz")
    if path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() == SHA256:
        return path
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent) as directory:  # ranks may download at once
        requirements = Path(directory, "requirements.txt")
        requirements.write_text(f"{RELEASE.replace('-', '==')} --hash=sha256:{SHA256}\n")
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
        command += ["--no-binary=vaderSentiment", "-r", str(requirements), "--dest", directory]
        if subprocess.run(command, timeout=300, check=False).returncode:
            sys.exit(f"pip could not download {path.name}: copy it from PyPI to {path.parent}")
        return Path(directory, path.name).replace(path)


def read_film_reviews() -> list[Sample]:
    """Return distinct sentences, labelled 1 if their mean rating is positive and 0 otherwise."""
    with tarfile.open(download_archive()) as archive:
        file = archive.extractfile(f"{RELEASE}/additional_resources/hutto_ICWSM_2014.tar.gz")
        with tarfile.open(fileobj=file) as resources:
            file = resources.extractfile("hutto_ICWSM_2014/movieReviewSnippets_GroundTruth.txt")
            rows = [line.decode().strip().split("\t") for line in file or ()]
    return list({text: int(float(rating) > 0) for _, rating, text in rows}.items())


def read_tsv(path: Path) -> list[Sample]:
    """Read lines of ``sentence<TAB>class index``, without a header."""
    samples = []
    for number, line in enumerate(path.read_text("utf-8").rstrip().split("\n"), 1):
        text, _, label = line.strip().rpartition("\t")
        if not text or not label.isdecimal():
            sys.exit(f"{path}:{number}: expected a sentence, a tab and a class index: {line!r}")
        samples.append((text, int(label)))
    return samples


def encode(tokenizer: Any, samples: list[Sample]) -> Any:
    """Tokenize a batch, padded to its longest sentence."""
    texts = [text for text, _ in samples]
    batch = tokenizer(texts, padding=True, truncation=True, return_tensors="pt")
    batch["labels"] = torch.tensor([label for _, label in samples])
    return batch


@torch.no_grad()
def evaluate(model: Any, tokenizer: Any, samples: list[Sample]) -> torch.Tensor:
    """Return 1.0 for each correctly classified sample and 0.0 for the others, shortest first."""
    model.eval()
    samples = sorted(samples, key=lambda sample: len(tokenizer.tokenize(sample[0])))
    correct = []
    for start in range(0, len(samples), 32):
        batch = encode(tokenizer, samples[start : start + 32]).to(model.device)
        correct.append(model(**batch).logits.argmax(-1) == batch["labels"])
    return torch.cat(correct).float()
