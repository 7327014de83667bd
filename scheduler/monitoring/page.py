"""The page at ``/``: one file, which may run its own script and style and load nothing else."""

from __future__ import annotations

import base64
import hashlib
import re
from functools import cache
from http import HTTPStatus
from pathlib import Path

from gradsum.proto.http.request import Answer


@cache
def answer() -> Answer:
    """Return the live page.

    Its Content-Security-Policy allows only the page's own script and style, by hash.
    """
    text = Path(__file__).with_name("page.html").read_text(encoding="utf-8")
    policy = (
        f"default-src 'none'; script-src {_hash(text, 'script')}; "
        f"style-src {_hash(text, 'style')}; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'"
    )
    return Answer(
        HTTPStatus.OK,
        text.encode(),
        "text/html; charset=utf-8",
        {"Content-Security-Policy": policy},
    )


def _hash(text: str, tag: str) -> str:
    found = re.search(f"<{tag}>(.*?)</{tag}>", text, re.DOTALL)
    if found is None:
        raise ValueError(f"the page has no {tag}")
    digest = hashlib.sha256(found[1].encode()).digest()
    return f"'sha256-{base64.b64encode(digest).decode()}'"
