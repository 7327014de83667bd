"""Ratings for the recommender example: MovieLens-100k, or your own file.

MovieLens was collected by the GroupLens Research Project at the University of Minnesota: F. Maxwell
Harper and Joseph A. Konstan, "The MovieLens Datasets: History and Context", ACM TiiS 5(4), 2015.
Its usage license allows research that acknowledges it. Redistribution and commercial use need
permission from GroupLens; see the README in the archive.
"""

import csv
import hashlib
import io
import math
import re
import sys
import tempfile
import urllib.request
import zipfile
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

URL = "https://files.grouplens.org/datasets/movielens/ml-100k.zip"
MD5 = "0e33842e24a9c977be4e0107933c0723"
FILES = ("u.data", "ratings.dat", "ratings.csv")  # in the MovieLens releases
COLUMNS = ("user|customer", "item|movie|product", "rating|score|stars")
COMMENT = re.compile(r"#(?![A-Z/0]{3,5}[!?]?$)")  # but not a spreadsheet's error, such as #N/A


class Ratings(NamedTuple):
    """Users and items are numbered from 0."""

    users: Tensor
    items: Tensor
    values: Tensor

    def select(self, index: Tensor) -> Ratings:
        return Ratings(*(column[index] for column in self))

    def to(self, device: torch.device) -> Ratings:
        return Ratings(*(column.to(device) for column in self))


def download_archive() -> Path:
    """Return the verified archive from torch's download cache, and fetch it if necessary."""
    path = Path(torch.hub.get_dir(), "ml-100k.zip")
    if path.exists():
        return path
    remedy = "download it yourself, and pass it as --data"
    try:
        with urllib.request.urlopen(URL, timeout=60) as response:
            data = response.read()
    except OSError as error:
        sys.exit(f"could not fetch {URL} ({error}): {remedy}")
    if hashlib.md5(data, usedforsecurity=False).hexdigest() != MD5:
        sys.exit(f"{URL} has an unexpected checksum: {remedy}")
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent) as directory:  # ranks may download at once
        Path(directory, path.name).write_bytes(data)
        return Path(directory, path.name).replace(path)


def read_text(path: Path) -> str:
    """Return the text of a file, or of the ratings in a MovieLens archive or directory."""
    try:
        if path.is_dir():
            data = next(file for name in FILES for file in path.rglob(name)).read_bytes()
        elif path.suffix.lower() == ".zip":
            with zipfile.ZipFile(path) as archive:
                data = archive.read(next(n for n in archive.namelist() if Path(n).name in FILES))
        else:
            data = path.read_bytes()
    except StopIteration:
        sys.exit(f"{path} contains none of {', '.join(FILES)}")
    except (OSError, zipfile.BadZipFile) as error:
        sys.exit(f"cannot read {path}: {error}")
    is_utf16 = data.startswith((b"\xff\xfe", b"\xfe\xff"))
    return data.decode("utf-16" if is_utf16 else "utf-8-sig", "surrogateescape")


def split_rows(text: str) -> list[tuple[int, list[str]]]:
    """Return the line number and the fields of each row that is neither empty nor a comment."""
    text = text.replace("::", "\t")
    lines = text.splitlines()[:100]
    delimiter = max("\t;|, ", key=lambda each: sum(line.count(each) >= 2 for line in lines))
    reader = csv.reader(io.StringIO(text, None), delimiter=delimiter, skipinitialspace=True)
    rows = ((reader.line_num, [field.strip() for field in row]) for row in reader)
    return [(number, row) for number, row in rows if any(row) and not COMMENT.match(row[0])]


def find_columns(header: list[str]) -> list[int]:
    """Return the columns of user, item and rating, or an empty list if this is no header."""
    columns = []
    for words in COLUMNS:
        pattern = re.compile(rf"({words})s?[ _-]?(id)?(:\w+)?", re.IGNORECASE)
        columns += [index for index, name in enumerate(header) if pattern.fullmatch(name)][:1]
    return columns if len(columns) == len(COLUMNS) else []


def read_ratings(path: Path) -> Ratings:
    """Read rows of user, item and rating: the first three columns, or those that a header names."""
    rows, columns = split_rows(read_text(path)), [0, 1, 2]
    for index, (_, row) in enumerate(rows[:20]):  # a title may precede the header
        if named := find_columns(row):
            rows, columns = [each for each in rows[index:] if each[1] != row], named
            break
    users: dict[str, int] = {}
    items: dict[str, int] = {}
    found = []
    for number, row in rows:
        try:
            user, item, rating = (row[column] for column in columns)
            value = float(rating.replace(",", "."))
        except IndexError, ValueError:
            user, item, value = "", "", math.nan
        if {user[:1], item[:1]} & {"", "#"} or not math.isfinite(value):
            sys.exit(
                f"{path}:{number}: expected a user, an item and a numeric rating, or the header "
                f"user,item,rating: {str(row)[:100]}"
            )
        found.append(
            (users.setdefault(user, len(users)), items.setdefault(item, len(items)), value)
        )
    if len(found) < 10:
        sys.exit(f"{path} has {len(found)} ratings, but training needs at least 10")
    return Ratings(*(torch.tensor(column) for column in zip(*found, strict=True)))


def compute_rmse(predicted: Tensor, ratings: Ratings) -> float:
    """Return the root mean squared error."""
    return float((predicted - ratings.values).square().mean().sqrt())


def describe_baselines(training: Ratings, held_out: Ratings) -> str:
    """Return the held-out error of the mean of all ratings, of the user's, and of the item's."""
    mean = training.values.mean()
    parts = [f"global mean {compute_rmse(mean, held_out):.4f}"]
    for name, seen, asked in zip(("user", "item"), training, held_out, strict=False):
        means = mean.repeat(int(max(seen.max(), asked.max())) + 1)
        means.scatter_reduce_(0, seen, training.values, "mean", include_self=False)
        parts.append(f"{name} mean {compute_rmse(means[asked], held_out):.4f}")
    return ", ".join(parts)
