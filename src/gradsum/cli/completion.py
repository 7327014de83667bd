"""``gradsum completion``: scripts that complete commands, options, their values and paths.

A script is made from the options of this release, so it starts no Python while one types. After
``--``, ``gradsum launch`` completes the user's own command.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import MappingProxyType

from gradsum.cli.command_tree import DIRECTORY, PATH, Argument, Command

BASH = r"""# Completion of gradsum for bash: source <(gradsum completion bash)
_gradsum() {
    local word="${COMP_WORDS[COMP_CWORD]}" before="${COMP_WORDS[COMP_CWORD-1]}"
    local earlier=" ${COMP_WORDS[*]:2:COMP_CWORD-2} " command="${COMP_WORDS[1]}"
    local words="" paths="" found
    if [[ $word == "=" ]]; then word=""; fi
    if [[ $before == "=" ]]; then before="${COMP_WORDS[COMP_CWORD-2]}"; fi
    if ((COMP_CWORD == 1)); then command="" before=""; fi
    if [[ $command == launch && $earlier == *" -- "* ]]; then before="--"; fi
    case "$command $before" in
%s
    *) case "$command" in
%s
        esac ;;
    esac
    COMPREPLY=()
    while IFS= read -r found; do COMPREPLY+=("$found"); done < <(
        [[ -z $words ]] || compgen -W "$words" -- "$word"
        [[ -z $paths ]] || compgen "$paths" -- "$word"
    )
    [[ -z $paths ]] || compopt -o filenames 2>/dev/null
}
complete -F _gradsum gradsum
"""

ZSH = r"""#compdef gradsum
# Completion of gradsum for zsh: source <(gradsum completion zsh), after compinit; or store it as
# _gradsum in a directory of $fpath.
_gradsum() {
    local -a known
    known=(
%s
    )
    if (( CURRENT == 2 )); then
        _describe command known
        return
    fi
    local command=$words[2]
    shift words
    (( CURRENT-- ))
    case $command in
%s
    esac
}
if [[ $funcstack[1] == _gradsum ]]; then _gradsum "$@"; else compdef _gradsum gradsum; fi
"""

ZSH_COMMAND = (
    "*::command:{ if (( CURRENT > 1 )); then _normal; "
    "else _alternative 'commands::_command_names -e' 'files::_files'; fi }"
)
"""The zsh completion spec for the launched command, which may be a non-executable script."""

FISH = """# Completion of gradsum for fish: gradsum completion fish | source
complete -c gradsum -f
%s
"""


def bash(commands: Sequence[Command]) -> str:
    """Generate the completion script for bash."""
    names = " ".join(command.name for command in commands)
    values, usual = [], [f'        "") words="{names} --help --version" ;;']
    for command in commands:
        for option in command.options:
            if option.value:
                names = " | ".join(f'"{command.name} {flag}"' for flag in option.flags)
                values.append(f"    {names}) {_bash_value(option)} ;;")
        flags = " ".join(flag for option in command.options for flag in option.flags)
        usual.append(f'        {command.name}) if [[ $word == -* ]]; then words="{flags}"')
        for operand in command.operands:
            if operand.words:  # it comes once
                seen = " || ".join(f'$earlier == *" {word} "*' for word in operand.words)
                usual.append(f"            elif ! [[ {seen} ]]; then {_bash_value(operand)}")
            else:
                usual.append(f"            else {_bash_value(operand)}")
        usual[-1] += "; fi ;;"
    values.append('    "launch --") paths=-f ;;')
    return BASH % ("\n".join(values), "\n".join(usual))


def _bash_value(argument: Argument) -> str:
    if argument.words:
        return f'words="{" ".join(argument.words)}"'
    return {PATH: "paths=-f", DIRECTORY: "paths=-d", "command": "paths=-f"}.get(argument.value, ":")


def zsh(commands: Sequence[Command]) -> str:
    """Generate the completion script for zsh."""
    names = [f"        {shlex.quote(f'{c.name}:{c.text}')}" for c in commands]
    cases = []
    for command in commands:
        specs = [*_zsh_options(command), *_zsh_operands(command)]
        lines = " \\\n".join(f"            {shlex.quote(spec)}" for spec in specs)
        cases.append(f"    {command.name})\n        _arguments \\\n{lines} ;;")
    return ZSH % ("\n".join(names), "\n".join(cases))


def _zsh_options(command: Command) -> Iterator[str]:
    for option in command.options:
        text = re.sub(r"([\[\]\\:])", r"\\\1", option.short)
        for flag in option.flags:
            others = " ".join(each for each in option.flags if each != flag)
            first = "*" if option.repeats else f"({others})" if others else ""
            long = "=" if option.value and flag.startswith("--") else ""
            value = f":{_zsh_value(option)}" if option.value else ""
            yield f"{first}{flag}{long}[{text}]{value}"


def _zsh_operands(command: Command) -> Iterator[str]:
    for position, operand in enumerate(command.operands, 1):
        yield ZSH_COMMAND if operand.repeats else f"{position}:{_zsh_value(operand)}"


def _zsh_value(argument: Argument) -> str:
    name = argument.value.replace(":", r"\:")
    if argument.words:
        return f"{name}:({' '.join(argument.words)})"
    return f"{name}:{ {PATH: '_files', DIRECTORY: '_files -/'}.get(argument.value, ' ') }"


def fish(commands: Sequence[Command]) -> str:
    """Generate the completion script for fish."""
    lines = []
    for command in commands:
        lines.append(
            f"complete -c gradsum -n __fish_use_subcommand -a {command.name} "
            f"-d {shlex.quote(command.text)}"
        )
        start = f"complete -c gradsum -n '__fish_seen_subcommand_from {command.name}'"
        for option in command.options:
            flags = " ".join(_fish_flag(flag) for flag in option.flags)
            value = f" -r {_fish_value(option)}" if option.value else ""
            lines.append(f"{start} {flags}{value} -d {shlex.quote(option.short)}")
        lines += [f"{start} {_fish_value(operand)}" for operand in command.operands]
    return FISH % "\n".join(lines)


def _fish_flag(flag: str) -> str:
    return f"-l {flag[2:]}" if flag.startswith("--") else f"-s {flag[1:]}"


def _fish_value(argument: Argument) -> str:
    if argument.words:
        return f"-f -a '{' '.join(argument.words)}'"
    if argument.value == DIRECTORY:
        return "-f -a '(__fish_complete_directories)'"
    return "-F" if argument.value in (PATH, "command") else "-f"


SHELLS: Mapping[str, Callable[[Sequence[Command]], str]] = MappingProxyType(
    {"bash": bash, "zsh": zsh, "fish": fish}
)
