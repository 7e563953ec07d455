"""Find the commands that a shell script would run, without running anything.

Variables, arrays, arithmetic, conditions and functions are evaluated as in a shell. The output of
another program is unknown, and so is every word that depends on it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellLimitError,
    ShellVariables,
    display_text,
    evaluate_arithmetic,
    expand_fields,
    expand_here_document,
    expand_text,
    is_unknown,
    positional_variables,
    strip_unknown,
)
from rehearsal.simulator.interop.importing.shell.tokenizer import ShellToken, tokenize

_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)(\+?)=(.*)", re.DOTALL)
_COMMAND_TERMINATORS = {"\n", ";", "&", "&&", "||", "|", ";;", ";&", ";;&", ")", "("}
_REDIRECTIONS = {"<", ">", ">>", "&>", "&>>", ">&", "<&", ">|", "<<<"}
_DECLARATIONS = {"export", "declare", "local", "readonly", "typeset", "set"}
_SETS_NUMBER_OR_OPTION = re.compile(r"\w+\+?=(?:[\"']?\d+[\"']?$|.*--\w)", re.DOTALL)
_COMPARISONS = {"=", "==", "!=", "-eq", "-ne", "-lt", "-le", "-gt", "-ge"}
_SHELLS = {"sbatch", "bash", "sh", "srun", "salloc"}
_ENVIRONMENT_SETUP_FILES = re.compile(r"activate|conda|rc$|profile|set_env|lmod|modules")
"""Sourced files that set up software, not the job."""
_MAX_COMMANDS = 20_000
_MAX_DEPTH = 8

_INTEGER_COMPARISONS: Mapping[str, Callable[[int, int], bool]] = {
    "-eq": lambda a, b: a == b,
    "-ne": lambda a, b: a != b,
    "-lt": lambda a, b: a < b,
    "-le": lambda a, b: a <= b,
    "-gt": lambda a, b: a > b,
    "-ge": lambda a, b: a >= b,
}
_BRACKETS = {"[", "[[", "]", "]]", "test"}


def evaluate_test(raw_words: Sequence[str], variables: ShellVariables) -> bool:
    """Evaluate a shell condition (`[ … ]`, `[[ … ]]`, `test`) from its unexpanded words.

    Unknown values count as empty and no file exists, so a script takes its default branches.
    """
    if raw_words[0].startswith("(("):
        text = expand_text('"' + raw_words[0][2:-2] + '"', variables)
        value = evaluate_arithmetic(strip_unknown(text), lambda name: str(variables.get(name, "")))
        return bool(value)
    words = [word for word in raw_words if word not in _BRACKETS]
    clauses: list[list[str]] = [[]]
    operators = []
    for word in words:
        if word in {"&&", "||", "-a", "-o"}:
            operators.append(word)
            clauses.append([])
        elif word not in {"(", ")"}:
            clauses[-1].append(word)
    result = _evaluate_clause(clauses[0], variables)
    for operator, clause in zip(operators, clauses[1:], strict=True):
        clause_result = _evaluate_clause(clause, variables)
        is_and = operator in {"&&", "-a"}
        result = (result and clause_result) if is_and else (result or clause_result)
    return result


def _evaluate_clause(raw_words: Sequence[str], variables: ShellVariables) -> bool:
    if raw_words[:1] == ["!"]:
        return not _evaluate_clause(raw_words[1:], variables)
    words = [strip_unknown(expand_text(word, variables)) for word in raw_words]
    match words:
        case ["-z", value]:
            return not value
        case ["-n", value] | [value]:
            return bool(value)
        case [left, "=" | "==", right]:
            return fnmatchcase(left, right)
        case [left, "!=", right]:
            return not fnmatchcase(left, right)
        case [left, operator, right] if operator in _INTEGER_COMPARISONS:
            return _INTEGER_COMPARISONS[operator](_to_int(left), _to_int(right))
    return False


def _to_int(text: str) -> int:
    return int(text) if text.strip().lstrip("-").isdecimal() else 0


class ScriptTrace(NamedTuple):
    """The commands, variables and warnings found by interpreting a shell script.

    Fields:
        commands: The expanded words of each command, in order.
        variables: The values at the end of the script.
        warnings: (script text, assumption) pairs for parts that could not be evaluated.
    """

    commands: list[list[str]]
    here_documents: list[str]
    variables: ShellVariables
    warnings: list[tuple[str, str]]


def interpret_script(
    text: str,
    variables: ShellVariables | None = None,
    read_script_text: Callable[[str], str | None] = lambda _: None,
) -> ScriptTrace:
    """Return the commands, here documents and variables of a script.

    Args:
        variables: The initial variables.
        read_script_text: Returns the text of a sourced file, or None if it is missing.

    Raises:
        ShellLimitError: If the script or one of its values exceeds the size limits.
    """
    trace = ScriptTrace([], [], dict(variables or {}), [])
    interpreter = _ShellInterpreter(list(tokenize(text)), trace, read_script_text, {}, 0)
    interpreter.parse_block(set(), execute=True)
    return trace


class _ShellInterpreter:
    """Walks a shell script's tokens and records its commands; nothing is really run."""

    def __init__(
        self,
        script: Sequence[ShellToken],
        trace: ScriptTrace,
        read_script_text: Callable[[str], str | None],
        functions: dict[str, Sequence[ShellToken]],
        depth: int,
    ) -> None:
        self.script, self.trace, self.read_script_text = script, trace, read_script_text
        self.functions, self.depth = functions, depth
        self.position = 0
        self.unknown_operand = ""  # an unknown value that the latest condition compared

    def parse_block(self, terminators: set[str], *, execute: bool) -> tuple[str, bool]:
        """Interpret statements up to a terminator; return it and whether the last one succeeded."""
        succeeded, execute_next = True, execute
        while self.position < len(self.script):
            token = self.script[self.position]
            if token.kind in {"word", "operator"} and token.text in terminators:
                self.position += 1
                return token.text, succeeded
            if token.kind == "operator":
                self.position += 1
                runs_after = {"&&": succeeded, "||": not succeeded}
                execute_next = execute and runs_after.get(token.text, True)
                continue
            result = self._parse_statement(execute=execute_next)
            succeeded = result if execute_next else succeeded
            if len(self.trace.commands) > _MAX_COMMANDS:
                raise ShellLimitError(f"the script runs more than {_MAX_COMMANDS:,} commands")
        return "", succeeded

    def _parse_statement(self, *, execute: bool) -> bool:
        token = self.script[self.position]
        word = token.text if token.kind == "word" else ""
        self.position += 1
        if word in {"if", "case"}:
            start, outer_operand, self.unknown_operand = self.position, self.unknown_operand, ""
            (self._parse_if if word == "if" else self._parse_case)(execute=execute)
            body = self.script[start : self.position] if self.unknown_operand else ()
            if any(_SETS_NUMBER_OR_OPTION.match(body_token.text) for body_token in body):
                reason = "not known, so a branch that sets values was chosen as if empty"
                self.trace.warnings.append((self.unknown_operand, reason))
            self.unknown_operand = outer_operand
        elif word in {"while", "until"}:
            self._parse_while(execute=execute, expected=word == "while")
        elif word == "for":
            self._parse_for(execute=execute)
        elif word == "{":
            self.parse_block({"}"}, execute=execute)
        elif word == "function" or self._at_function_definition():
            self._parse_function(word)
        else:
            self.position -= 1
            return self._parse_command(execute=execute)
        return True

    def _parse_if(self, *, execute: bool) -> None:
        """Parse `if` up to `fi`, executing the first branch whose condition holds."""
        is_pending = execute
        _, succeeded = self.parse_block({"then"}, execute=is_pending)
        while True:
            end, _ = self.parse_block({"elif", "else", "fi"}, execute=is_pending and succeeded)
            is_pending = is_pending and not succeeded
            if end == "elif":
                _, succeeded = self.parse_block({"then"}, execute=is_pending)
            elif end == "else":
                succeeded = True
            else:
                return

    def _parse_while(self, *, execute: bool, expected: bool) -> None:
        """Interpret a `while` or `until` loop once, or for as long as its body runs `shift`."""
        start, num_remaining = self.position, self._num_arguments()
        while True:
            _, succeeded = self.parse_block({"do"}, execute=execute)
            self.parse_block({"done"}, execute=execute and succeeded == expected)
            if self._num_arguments() >= num_remaining:
                return
            self.position, num_remaining = start, self._num_arguments()

    def _num_arguments(self) -> int:
        return len(self.trace.variables.get("@", ()))

    def _parse_for(self, *, execute: bool) -> None:
        """Run a `for` loop once, with its first value."""
        header = self._words_until({"do"})
        name, values = header[0] if header else "", header[2:] if execute else []
        loop_values = [field for value in values for field in self._expand_fields(value)]
        if loop_values:
            self.trace.variables[name] = loop_values[0]
        first_command = len(self.trace.commands)
        self.parse_block({"done"}, execute=execute and (bool(loop_values) or name.startswith("((")))
        if len(loop_values) > 1 and any(
            loop_values[0] in command and sum(word[:2] == "--" for word in command) > 3
            for command in self.trace.commands[first_command:]
        ):
            reason = f"only the first value, {display_text(loop_values[0])}, is imported"
            self.trace.warnings.append((f"the loop over {name}", reason))

    def _words_until(self, terminators: set[str]) -> list[str]:
        """Return the words up to a terminator, and consume the terminator."""
        words: list[str] = []
        while self.position < len(self.script):
            token = self.script[self.position]
            self.position += 1
            if token.text in terminators:
                break
            if token.kind == "word":
                words.append(token.text)
        return words

    def _parse_case(self, *, execute: bool) -> None:
        """Parse `case` up to `esac`, executing the first branch that matches."""
        subject = self._words_until({"in"})
        value = self._expand_text(subject[0]) if subject and execute else ""
        if is_unknown(value):
            self.unknown_operand = display_text(value)
        is_pending = execute
        while self.position < len(self.script):
            while self._peek() in {"\n", ";", "("}:
                self.position += 1
            if self._peek() == "esac":
                self.position += 1
                return
            patterns = self._words_until({")"})
            matches = is_pending and any(
                fnmatchcase(value, self._expand_text(pattern)) for pattern in patterns
            )
            end, _ = self.parse_block({";;", ";&", ";;&", "esac"}, execute=matches)
            is_pending = is_pending and not matches
            if end == "esac":
                return

    def _peek(self) -> str:
        return self.script[self.position].text if self.position < len(self.script) else "esac"

    def _at_function_definition(self) -> bool:
        next_tokens = [token.text for token in self.script[self.position : self.position + 2]]
        return next_tokens == ["(", ")"]

    def _parse_function(self, word: str) -> None:
        """Store the body of a function for later calls."""
        name = self._peek() if word == "function" else word
        self._words_until({"{"})
        start = self.position
        self.parse_block({"}"}, execute=False)
        self.functions[name] = self.script[start : self.position - 1]

    def _parse_command(self, *, execute: bool) -> bool:
        """Parse one command; return whether it succeeds, as far as that is known."""
        raw_words: list[str] = []
        while self.position < len(self.script):
            token = self.script[self.position]
            # Inside `[[ ]]`, `&&`, `<` and parentheses belong to the condition.
            is_test = raw_words[:1] == ["[["] and raw_words[-1] != "]]"
            if token.kind == "operator" and token.text in _COMMAND_TERMINATORS and not is_test:
                break
            self.position += 1
            if token.kind.endswith("document"):
                if execute:
                    is_literal = token.kind.startswith("quoted")
                    variables = self.trace.variables
                    text = token.text if is_literal else expand_here_document(token.text, variables)
                    self.trace.here_documents.append(text)
                    if raw_words and raw_words[0] in _SHELLS:
                        self._interpret_nested(list(tokenize(text)))
            elif token.text in _REDIRECTIONS and not is_test:
                self.position += 1  # skip the file name
                # Drop the file descriptor of a redirection such as `2>`.
                if raw_words and raw_words[-1].isdecimal():
                    raw_words.pop()
            elif token.text != "\n":
                raw_words.append(token.text)
        if not raw_words and self.position < len(self.script) and self._peek() in {"(", ")"}:
            self.position += 1
        return self._execute(raw_words) if execute and raw_words else True

    def _execute(self, raw_words: list[str]) -> bool:
        is_negated = raw_words[0] == "!"
        # A boolean as a slice start drops a leading `!` or `env`.
        raw_words = raw_words[is_negated:]
        raw_words = raw_words[raw_words[:1] == ["env"] :]
        while raw_words and (assignment := _ASSIGNMENT.fullmatch(raw_words[0])):
            self._assign(assignment[1], assignment[3], is_append=bool(assignment[2]))
            raw_words = raw_words[1:]
        if not raw_words:
            return True
        if raw_words[0] in {"[", "[[", "test"} or raw_words[0].startswith("(("):
            if _COMPARISONS & set(raw_words):
                unknown_words = filter(is_unknown, map(self._expand_text, raw_words))
                self.unknown_operand = display_text(next(unknown_words, self.unknown_operand))
            return evaluate_test(raw_words, self.trace.variables) != is_negated
        if self._apply_builtin(raw_words):
            return True
        words = [field for word in raw_words for field in self._expand_fields(word)]
        self._record_command(words)
        # No command is run, so every one except `false` is assumed to succeed.
        return (words[:1] == ["false"]) == is_negated

    def _record_command(self, words: list[str]) -> None:
        commands = self.trace.commands
        if commands and words and words[0].startswith("--"):
            reason = "starts a line after a broken `\\`; read as part of the command"
            self.trace.warnings.append((display_text(words[0]), reason))
            commands[-1] = [word for word in commands[-1] if word.strip()] + words
            return
        commands.append(words)
        if words:
            self._follow_call(words)

    def _apply_builtin(self, raw_words: list[str]) -> bool:
        """Apply a variable-setting builtin such as `export`; return whether the command is one."""
        if raw_words[0] == "shift":
            count = self._expand_text(raw_words[1]) if len(raw_words) > 1 else "1"
            for _ in range(min(int(count), 9) if count.isdecimal() else 1):
                self._set_arguments(list(self.trace.variables.get("@", []))[1:])
        elif raw_words[0] == "let":
            for word in map(self._expand_text, raw_words[1:]):
                name, _, expression = word.partition("=")
                self._assign(name.strip(), f"$(({expression}))", is_append=False)
        elif raw_words[0] in _DECLARATIONS:
            for assignment in filter(None, map(_ASSIGNMENT.fullmatch, raw_words[1:])):
                self._assign(assignment[1], assignment[3], is_append=bool(assignment[2]))
        else:
            return False
        return True

    def _set_arguments(self, words: Sequence[str]) -> list[str]:
        """Replace the positional arguments and return the previous ones."""
        variables = self.trace.variables
        previous = list(variables.get("@", []))
        for index in range(1, len(previous) + 1):
            variables.pop(str(index), None)
        variables.update(positional_variables(words))
        return previous

    def _follow_call(self, words: list[str]) -> None:
        """Interpret the function, file or string that a command runs as shell code."""
        program = words[0].rpartition("/")[2]
        # This ends recursive functions and scripts that source each other.
        if self.depth >= _MAX_DEPTH:
            return
        if program in self.functions:
            saved_arguments = self._set_arguments(words[1:])
            self._interpret_nested(self.functions[program])
            self._set_arguments(saved_arguments)
        elif program in {"source", "."} and len(words) > 1:
            text = self.read_script_text(words[1])
            if text is None and not _ENVIRONMENT_SETUP_FILES.search(words[1]):
                reason = "this sourced file was not found; pass it with --with FILE"
                self.trace.warnings.append((display_text(words[1]), reason))
            self._interpret_nested(list(tokenize(text or "")))
        elif program == "eval":
            self._interpret_nested(list(tokenize(" ".join(words[1:]))))
        elif "-c" in words and {"bash", "sh"} & {word.rpartition("/")[2] for word in words}:
            shell_index = next(i for i, word in enumerate(words) if word.endswith("sh"))
            if "-c" in words[shell_index:]:  # srun has a -c of its own
                shell_arguments = words[words.index("-c", shell_index) + 1 :]
                self._interpret_nested(list(tokenize("".join(shell_arguments[:1]))))
        elif program in _SHELLS or program.endswith(".sh"):
            self._follow_script(words)

    def _follow_script(self, words: list[str]) -> None:
        """Interpret another script that a command starts, if it can be read."""
        script_index = next((i for i, word in enumerate(words) if word.endswith(".sh")), None)
        if script_index is not None and (text := self.read_script_text(words[script_index])):
            saved_arguments = self._set_arguments(words[script_index + 1 :])
            self._interpret_nested(list(tokenize(text)))
            self._set_arguments(saved_arguments)

    def _interpret_nested(self, script: Sequence[ShellToken]) -> None:
        interpreter = _ShellInterpreter(
            script, self.trace, self.read_script_text, self.functions, self.depth + 1
        )
        interpreter.parse_block(set(), execute=True)

    def _assign(self, name: str, raw: str, *, is_append: bool) -> None:
        variables = self.trace.variables
        old_value = variables.get(name)
        if raw.startswith("("):
            array_tokens = tokenize(raw[1:-1])
            words = [token.text for token in array_tokens if token.kind == "word"]
            values = [field for word in words for field in self._expand_fields(word)]
            old_elements = (
                old_value if isinstance(old_value, list) else [old_value] if old_value else []
            )
            variables[name] = [*old_elements, *values] if is_append else values
            return
        value = self._expand_text(raw)
        if is_append and isinstance(old_value, list):
            variables[name] = [*old_value, value]
        else:
            variables[name] = f"{old_value or ''}{value}" if is_append else value

    def _expand_fields(self, raw: str) -> list[str]:
        return expand_fields(raw, self.trace.variables)

    def _expand_text(self, raw: str) -> str:
        return expand_text(raw, self.trace.variables)
