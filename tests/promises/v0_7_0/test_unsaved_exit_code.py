"""The values that commit 0cefdf52 accepts stay valid. ../0.7.0.json records no ranges."""

import pytest

from gradsum.cli.arguments import parse


@pytest.mark.parametrize("code", [0, 1, 255])
def test_any_exit_code_can_stand_for_a_failed_save(code):
    args = parse(["launch", "--unsaved-exit-code", str(code), "train.py"])
    assert args.unsaved_exit_code == code
