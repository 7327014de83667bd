"""Keeps invented measurements apart from the published guards."""

import pytest


@pytest.fixture(autouse=True)
def _no_published_guards(tmp_path_factory, monkeypatch):
    path = tmp_path_factory.mktemp("guards") / "guards.json"
    path.write_text('{"guards": {}, "losses": []}')
    monkeypatch.setattr("benchmarks.manual.GUARDS", path)
