"""Every flag, as people type it, is understood or refused with its cause."""

import functools

import pytest

from gradsum.config import load
from gradsum.deploy.cli import arguments
from gradsum.deploy.launch.listed_machines import parse_list
from gradsum.errors import ConfigError
from gradsum.proto.address import parse_advertised
from gradsum.settings.table import options

PARSERS = arguments._parsers(lambda name: True)
KINDS = {option.flag: option.kind for option in options()}
REQUIRED = {
    "coordinator": "--workers 1 --servers 1",
    "plan": "--model gpt2 --workers 2 --gbps 1",
    "bench": "push-pull",
    "stop": "job",
    "keygen": "keys",
    "trace": "merge traces",
}
SIZES = dict.fromkeys(["16G", "16GB", "16 GB", "16g", "16gb", "16Gi", "16384MB"], 16 << 30)
SIZES |= {"12.8GiB": 13_743_895_347, "1T": 1 << 40, "2000000 B": 2_000_000}
SPELLINGS = {"SIZE": SIZES, "SECONDS": {"90": 90, "90 s": 90, "1.5min": 90}}
REFUSED = {"SIZE": ["16Gb", "16,5G", "GB"], "SECONDS": ["1:30", "1,5"], "N": ["1 2", "1,2", "true"]}
SEPARATORS = [",", ", ", " , ", " ", "\n", ",\r\n  ", "\t"]


@pytest.fixture
def parse(monkeypatch):
    monkeypatch.setattr(arguments, "_parsers", lambda complete: PARSERS)

    def parse(command, *words):
        words = [command, *REQUIRED.get(command, "").split(), *words]
        if command == "launch":
            return arguments.parse(words, ["python", "train.py"])
        return arguments.parse(words + ["train.py"] * (command == "run"))

    return parse


def read_refusal(capsys, call, *words):
    with pytest.raises(SystemExit, match="2"):
        call(*words)
    return capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("command", PARSERS[1])
def test_every_flag_is_understood_or_refused(command, parse, capsys):
    parser, parse = PARSERS[1][command], functools.partial(parse, command)
    flags = {it: action for action in parser._actions[1:] for it in action.option_strings}
    for flag, action in flags.items():
        alias = flag[:2] + flag[2:].replace("-", "_")
        assert parser._option_string_actions[alias] is action
        if action.nargs == 0:
            assert parse(alias) == parse(flag) != parse(), flag
            assert flag in read_refusal(capsys, parse, f"{flag}=true")
            for value in () if action.dest in ("module", "no_python") else ("true", "False", "0"):
                assert f"{flag} takes no value" in read_refusal(capsys, parse, alias, value)
        elif read := action.type or (flag in KINDS and KINDS[flag].read):
            for text, value in SPELLINGS.get(action.metavar, {}).items():
                if command not in ("plan", "bench"):  # these have plain numbers
                    assert read(text) == value, (flag, text)
            for text in REFUSED.get(action.metavar, ()):
                with pytest.raises((ValueError, arguments.argparse.ArgumentTypeError)):
                    read(text)


@pytest.mark.parametrize("separator", SEPARATORS)
def test_a_list_may_have_spaces_and_line_breaks(separator, parse):
    def join(*entries):
        return separator.join(entries) + "\n"

    assert parse_list(join("a", "b:1", "::1"), None) == (("a", 7700), ("b", 1), ("::1", 7700))
    assert load({"coordinator": join("a:1", "b:2")}, {}).coordinator == "a:1,b:2"
    assert parse("launch", "--preload", join("peft", "trl")).preload == ("peft", "trl")
    assert parse_advertised(join("g:9", "5"), "1-2") == ("g", ((1, 9), (2, 5)))


@pytest.mark.parametrize(
    "words", ["--failover 10.0.0.1 10.0.0.2", "--failover a, b", "--gather-cache-bytes 16 GB"]
)
def test_a_value_in_several_words_is_not_taken_for_the_script(words, parse, capsys):
    cause = read_refusal(capsys, parse, "launch", *words.split())
    assert words.split()[0] in cause and "in quotes" in cause


@pytest.mark.parametrize("text", ["a;b", '["a", "b"]', "me@a"])
def test_another_kind_of_list_is_not_taken_for_a_host(text):
    with pytest.raises(ConfigError, match="separate hosts by commas"):
        parse_list(text, None)


@pytest.mark.parametrize("text", ["gateway:41877:7710", "one other"])
def test_a_mapping_is_not_taken_for_a_host(text):
    with pytest.raises(ConfigError, match="is not HOST, HOST:FIRST-LAST"):
        parse_advertised(text, "7710-7711")


@pytest.mark.parametrize(
    "line", ["--standalone true", "--no-python true x", "--strict train.py --strict true"]
)
def test_a_command_keeps_its_words(line, parse):
    assert arguments.parse(["launch", *line.split()]).words == line.split()[1:]
