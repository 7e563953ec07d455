"""Find the commands that a shell script would run, without running anything.

Variables, arrays, arithmetic, conditions and functions are evaluated as in a shell. The output of
another program is unknown, and so is every word that depends on it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import takewhile
from posixpath import normpath
from typing import NamedTuple

from rehearsal.simulator.interop.importing.shell.builtins import (
    ASSIGNMENT,
    BUILTINS,
    apply_builtin,
    expand_assignment,
    expand_words,
    set_arguments,
)
from rehearsal.simulator.interop.importing.shell.conditions import evaluate_test
from rehearsal.simulator.interop.importing.shell.expansion import (
    ShellLimitError,
    ShellVariables,
    display_text,
    expand_arithmetic,
    expand_here_document,
    expand_text,
    is_unknown,
)
from rehearsal.simulator.interop.importing.shell.scope import ShellScope
from rehearsal.simulator.interop.importing.shell.tokenizer import ShellToken, tokenize
from rehearsal.simulator.interop.importing.slurm import SlurmAllocation, parse_sbatch_header

_COMMAND_TERMINATORS = {"\n", ";", "&", "&&", "||", "|", ";;", ";&", ";;&", ")", "("}
_STDOUT_REDIRECTIONS = {">", ">>", ">|", "1>", "1>>", "&>", "&>>"}
_COMMAND_WRAPPERS = {"env", "nohup", "time", "exec", "setsid"}
_IN_PLACE_EDITORS = {"sed", "yq", "perl"}
_SCRIPT_SUFFIXES = (".sh", ".sbatch", ".slurm", ".bash")
_PASSED_VARIABLE = re.compile(r"(?:^|^--export=|^--env=|,)([A-Z][A-Z0-9_]*)=([^=\s]*?)(?=,[A-Z]|$)")
_SETS_NUMBER_OR_OPTION = re.compile(r"\w+\+?=(?:[\"']?\d+[\"']?$|.*--(?!resume|load)\w)", re.DOTALL)
_FUNCTION_CALL = re.compile(r"(?<!\\)\$\((\w+)(?: [^()|;&<>]*)?\)")
_PLAIN_WORD = re.compile(r"[\w.,/:-]+")
_COMPARISONS = {"=", "==", "!=", "-eq", "-ne", "-lt", "-le", "-gt", "-ge"}
_CONSTANT_COMMANDS = {"true", "false", ":"}
_FILE_TESTS = {"-e", "-f", "-d", "-s"}
_SCRIPT_RUNNERS = {"sbatch", "bash", "sh", "srun", "salloc", "singularity", "apptainer", "docker"}
_COMMAND_FLAG = re.compile(r"-[eluix]*c")
_ENVIRONMENT_SETUP_FILES = re.compile(r"activate|conda|rc$|profile|set_env|lmod|modules")
"""Sourced files that set up software, not the job."""
_MAX_COMMANDS = 20_000
_MAX_DEPTH = 8


class CommandContext(NamedTuple):
    """The variables and files that exist when a command starts.

    Fields:
        exported: The names of the variables that are in its environment.
        written_files: The text of each file that the script has written by then; None if it comes
            from another program.
        slurm: The resources that the script, the commands around this one and itself request.
        is_wrapper: Whether the command only starts shell code, whose commands follow it.
    """

    variables: ShellVariables
    exported: frozenset[str]
    written_files: Mapping[str, str | None]
    slurm: SlurmAllocation
    is_wrapper: bool = False


class ScriptTrace(NamedTuple):
    """The commands, variables and warnings found by interpreting a shell script.

    Fields:
        commands: The expanded words of each command, in order.
        contexts: The context of each command.
        variables: The values at the end of the script.
        warnings: (script text, assumption) pairs for parts that could not be evaluated.
    """

    commands: list[list[str]]
    contexts: list[CommandContext]
    variables: ShellVariables
    warnings: list[tuple[str, str]]


def interpret_script(
    text: str,
    variables: ShellVariables | None = None,
    read_script_text: Callable[[str], str | None] = lambda _: None,
) -> ScriptTrace:
    """Return the commands and variables of a script.

    Args:
        variables: The initial variables.
        read_script_text: Returns the text of a sourced file, or None if it is missing.

    Raises:
        ShellLimitError: If the script or one of its values exceeds the size limits.
    """
    slurm = parse_sbatch_header(text)
    trace = ScriptTrace([], [], (variables or {}) | slurm.variables, [])
    scope = ShellScope(trace.variables, set(trace.variables))
    shell = _Shell(trace, scope, read_script_text, {}, {}, [], [], slurm)
    _ShellInterpreter(tokenize(text), shell, 0).run()
    return trace


class _Shell(NamedTuple):
    """The state that a script shares with the functions and scripts that it calls.

    Fields:
        stdout: What each command printed without a redirection; None if that is not known.
        unknown_conditions: The unknown values that decided which branch was taken.
    """

    trace: ScriptTrace
    scope: ShellScope
    read_script_text: Callable[[str], str | None]
    functions: dict[str, Sequence[ShellToken]]
    written_files: dict[str, str | None]
    stdout: list[str | None]
    unknown_conditions: list[str]
    slurm: SlurmAllocation


class _ShellInterpreter:
    """Walks a shell script's tokens and records its commands; nothing is really run."""

    def __init__(self, script: Sequence[ShellToken], shell: _Shell, depth: int) -> None:
        self.script = script
        self.shell = shell
        self.depth = depth
        self.trace = shell.trace
        self.scope = shell.scope
        self.position = 0
        self.unknown_operand = ""  # an unknown value that the latest condition compared
        self.piped_text: str | None = None  # what the previous command wrote into a pipe

    def run(self) -> None:
        """Interpret the script up to its end, or up to an unconditional `exit` or `return`."""
        # A conditional `exit` mostly checks arguments or files, which are unknown, so skip it.
        self.parse_block({"exit", "return"}, execute=True)

    def parse_block(self, terminators: set[str], *, execute: bool) -> tuple[str, bool]:
        """Interpret statements up to a terminator; return it and whether the last one succeeded."""
        succeeded = True
        execute_next = execute
        while self.position < len(self.script):
            token = self.script[self.position]
            is_conditional = self.position and self.script[self.position - 1].text in {"&&", "||"}
            is_terminator = token.kind in {"word", "operator"} and token.text in terminators
            if is_terminator and not (is_conditional and token.kind == "word"):
                self.position += 1
                return token.text, succeeded
            if token.kind == "operator" and token.text in _COMMAND_TERMINATORS - {"("}:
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
            start = self.position
            outer_operand = self.unknown_operand
            self.unknown_operand = ""
            parse = self._parse_if if word == "if" else self._parse_case
            parse(execute=execute)
            body = self.script[start : self.position] if self.unknown_operand else ()
            self._warn_about_branch([body_token.text for body_token in body])
            self.unknown_operand = outer_operand
        elif word in {"while", "until"}:
            self._parse_while(execute=execute, expected=word == "while")
        elif word == "for":
            self._parse_for(execute=execute)
        elif word == "{":
            self._parse_group(execute=execute)
        elif token == ("operator", "("):
            with self.scope.enter_subshell():
                return self.parse_block({")"}, execute=execute)[1]
        elif word == "function" or self._at_function_definition():
            self._parse_function(word)
        else:
            self.position -= 1
            return self._parse_command(execute=execute)
        return True

    def _warn_about_branch(self, words: Sequence[str]) -> None:
        """Warn about the numbers and options that are set under an unknown condition."""
        if words:
            self.shell.unknown_conditions.append(self.unknown_operand)
        assignments = list(filter(_SETS_NUMBER_OR_OPTION.match, words))
        if assignments:
            reason = "not known, so a branch that sets values may be the wrong one"
            self.trace.warnings.append((self.unknown_operand, reason))
        for assignment in assignments:
            for name in re.findall(r"--\w[\w-]*", assignment) or [assignment.partition("=")[0]]:
                self.trace.warnings.append((name, "set under a condition that is not known"))

    def _parse_group(self, *, execute: bool) -> None:
        """Parse the commands up to `}`, whose output may be redirected as a whole."""
        start = len(self.shell.stdout)
        self.parse_block({"}"}, execute=execute)
        if execute and (mode := self._peek()) in _STDOUT_REDIRECTIONS:
            self.position += 1
            lines = self.shell.stdout[start:]
            del self.shell.stdout[start:]
            text = None if None in lines else "\n".join(map(str, lines))
            self._write_file(text, mode, self._expand_text(self._peek()))
            self.position += 1

    def _parse_if(self, *, execute: bool) -> None:
        """Parse `if` up to `fi`, executing the first branch whose condition holds."""
        is_pending = execute
        end = "if"
        while end in {"if", "elif", "else"}:
            succeeded = True
            if end != "else":
                start = self.position
                num_commands = len(self.trace.commands)
                _, succeeded = self.parse_block({"then"}, execute=is_pending)
                if is_pending:
                    self._note_unknown_condition(start, num_commands)
            end, _ = self.parse_block({"elif", "else", "fi"}, execute=is_pending and succeeded)
            is_pending = is_pending and not succeeded

    def _note_unknown_condition(self, start: int, first_command: int) -> None:
        """Remember the condition that was just parsed, if a program or a file decides it."""
        words = [token.text for token in self.script[start : self.position - 1]]
        programs = {"".join(command[:1]) for command in self.trace.commands[first_command:]}
        if programs - _CONSTANT_COMMANDS or _FILE_TESTS & set(words):
            self.unknown_operand = " ".join(words).strip("; \n")[:60]

    def _parse_while(self, *, execute: bool, expected: bool) -> None:
        """Interpret a `while` or `until` loop once, or for as long as its body runs `shift`."""
        start = self.position
        num_remaining = self._num_arguments()
        while True:
            _, succeeded = self.parse_block({"do"}, execute=execute)
            self.parse_block({"done"}, execute=execute and succeeded == expected)
            if self._num_arguments() >= num_remaining:
                return
            self.position = start
            num_remaining = self._num_arguments()

    def _num_arguments(self) -> int:
        return len(self.trace.variables.get("@", ()))

    def _parse_for(self, *, execute: bool) -> None:
        """Run a `for` loop once, with its first value."""
        header = self._words_until({"do"})
        name = header[0] if header else ""
        values = header[2:] if execute else []
        loop_values = expand_words(values, self.trace.variables)
        if loop_values:
            self.trace.variables[name] = loop_values[0]
        elif execute and name.startswith("(("):
            expand_arithmetic(name[2:].partition(";")[0], self.trace.variables)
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
        self.shell.functions[name] = self.script[start : self.position - 1]

    def _parse_command(self, *, execute: bool) -> bool:
        """Parse one command; return whether it succeeds, as far as that is known."""
        raw_words: list[str] = []
        stdin = self.piped_text
        self.piped_text = None
        redirection = ("", "")  # the operator and file of the standard output
        while self.position < len(self.script):
            token = self.script[self.position]
            # Inside `[[ ]]`, `&&`, `<` and parentheses belong to the condition.
            is_test = raw_words[:1] == ["[["] and raw_words[-1] != "]]"
            is_operator = token.kind == "operator" and not is_test
            if is_operator and token.text in _COMMAND_TERMINATORS:
                break
            self.position += 1
            if token.kind.endswith("document"):
                stdin = self._read_here_document(token) if execute else None
            elif is_operator and self._peek() != "(":
                target = self._expand_text(self._peek()) if execute else ""
                self.position += 1
                if token.text in _STDOUT_REDIRECTIONS:
                    redirection = (token.text, target)
                elif token.text == "<<<":
                    stdin = target
            elif token.text != "\n" and not is_operator:
                raw_words.append(token.text)
        if not (execute and raw_words):
            return True
        raw_words = [word if "'" in word else self._substitute_calls(word) for word in raw_words]
        num_commands = len(self.trace.commands)
        succeeded = self._execute(raw_words, stdin)
        if len(self.trace.commands) > num_commands:
            self._write_output(self.trace.commands[num_commands], stdin, *redirection)
        return succeeded

    def _read_here_document(self, token: ShellToken) -> str:
        if token.kind == "quoted document":
            return token.text
        return expand_here_document(self._substitute_calls(token.text), self.trace.variables)

    def _substitute_calls(self, raw: str) -> str:
        """Replace each `$(function …)` by what it prints, if that is one known, plain word."""

        def call(match: re.Match[str]) -> str:
            if match[1] not in self.shell.functions or self.depth >= _MAX_DEPTH - 2:
                return match[0]
            # The function's commands and warnings must not be added to the script's.
            trace = self.trace._replace(commands=[], contexts=[], warnings=[])
            shell = self.shell._replace(trace=trace, stdout=[], unknown_conditions=[])
            with self.scope.enter_subshell():
                _ShellInterpreter(tokenize(match[0][2:-1]), shell, _MAX_DEPTH - 2).run()
            programs = ("".join(command[:1]) for command in trace.commands[1:])
            only_prints = list(takewhile(lambda name: name != "return", programs)) == ["echo"]
            output = (
                shell.stdout[0]
                if only_prints and shell.stdout and not shell.unknown_conditions
                else None
            )
            return output if output and _PLAIN_WORD.fullmatch(output) else match[0]

        return _FUNCTION_CALL.sub(call, raw) if self.shell.functions else raw

    def _write_output(self, words: list[str], stdin: str | None, mode: str, target: str) -> None:
        """Record the text that a command writes to a file or a pipe."""
        program, *arguments = words or [""]
        operands = [word for word in arguments if not re.fullmatch(r"-[a-zA-Z]{1,2}", word)]
        text = None
        if program == "echo":
            text = " ".join(operands).replace("\\n", "\n" if "-e" in arguments else "\\n")
        elif program == "printf" and len(operands) == 1 and "%" not in operands[0]:
            text = operands[0].replace("\\n", "\n")
        elif program == "tee" or (program == "cat" and not operands):
            text = stdin
        if self._peek() == "|":
            self.piped_text = text
        if operands and program == "tee":
            mode = ">>" if "-a" in arguments else ">"
            target = operands[0]
        elif operands and program in _IN_PLACE_EDITORS and {"-i", "-pi"} & set(arguments):
            mode = ">"
            target = operands[-1]
        if target:
            self._write_file(text, mode, target)
        elif self._peek() != "|" and program not in _CONSTANT_COMMANDS:
            self.shell.stdout.append(text)

    def _write_file(self, text: str | None, mode: str, name: str) -> None:
        files = self.shell.written_files
        earlier = files.get(normpath(name)) if mode.endswith(">>") else ""
        files[normpath(name)] = None if None in (text, earlier) else f"{earlier}{text}\n"

    def _execute(self, raw_words: list[str], stdin: str | None) -> bool:
        is_negated = raw_words[0] == "!"
        if is_negated:
            raw_words = raw_words[1:]
        assignments = []
        while raw_words and (
            (assignment := ASSIGNMENT.fullmatch(raw_words[0])) or raw_words[0] in _COMMAND_WRAPPERS
        ):
            if assignment:
                assignments.append(assignment)
            raw_words = raw_words[1:]
        if not raw_words:
            self._assign(assignments)
            return True
        if raw_words[0] in {"[", "[[", "test"} or raw_words[0].startswith("(("):
            return self._test(raw_words) != is_negated
        with self.scope.enter_subshell():
            environment = self._assign(assignments)
        # The words are expanded before the command's own variables are set.
        is_builtin = raw_words[0] in BUILTINS
        words = [] if is_builtin else expand_words(raw_words, self.trace.variables)
        with self.scope.enter_command(environment):
            if is_builtin:
                apply_builtin(raw_words, self.scope, stdin)
            else:
                self._record_command(words, stdin)
        # No command is run, so every one except `false` is assumed to succeed.
        return (words[:1] == ["false"]) == is_negated

    def _assign(self, assignments: Sequence[re.Match[str]]) -> ShellVariables:
        """Apply assignments from left to right, and return the new values."""
        values = {}
        for assignment in assignments:
            name = assignment["name"]
            values[name] = expand_assignment(assignment, self.trace.variables)
            self.scope.assign(name, values[name])
        return values

    def _test(self, raw_words: list[str]) -> bool:
        if _COMPARISONS & set(raw_words):
            unknown_words = filter(is_unknown, map(self._expand_text, raw_words))
            self.unknown_operand = display_text(next(unknown_words, self.unknown_operand))
        elif raw_words[0].startswith("(("):
            # A copy keeps the assignments from being applied twice.
            value = expand_arithmetic(raw_words[0][2:-2], dict(self.trace.variables))
            self.unknown_operand = raw_words[0] if value is None else self.unknown_operand
        return evaluate_test(raw_words, self.trace.variables)

    def _record_command(self, words: list[str], stdin: str | None) -> None:
        commands = self.trace.commands
        if commands and words and words[0].startswith("--"):
            reason = "starts a line after a broken `\\`; read as part of the command"
            self.trace.warnings.append((display_text(words[0]), reason))
            commands[-1] = [word for word in commands[-1] if word.strip()] + words
            return
        # Wrappers such as mpirun, srun and docker pass variables on as `NAME=VALUE` words.
        passed = dict(pair for word in words for pair in _PASSED_VARIABLE.findall(word))
        scope = self.scope
        files = self.shell.written_files
        script, arguments = self._find_script(words, stdin)
        slurm = self.shell.slurm.with_command(words, script)
        with scope.enter_command(passed):
            index = len(commands)
            commands.append(words)
            variables = dict(scope.variables)
            exported = frozenset(scope.exported)
            context = CommandContext(variables, exported, dict(files), slurm)
            self.trace.contexts.append(context)
            # The limit ends recursive functions and scripts that source each other.
            if words and self.depth < _MAX_DEPTH and not self._follow_call(words):
                self._interpret_process(script, arguments, slurm)
            if len(commands) > index + 1:
                self.trace.contexts[index] = context._replace(is_wrapper=True)

    def _follow_call(self, words: list[str]) -> bool:
        """Interpret the function, file or string that this shell runs; False if there is none."""
        program = words[0].rpartition("/")[2]
        if program in self.shell.functions:
            saved_arguments = set_arguments(self.trace.variables, words[1:])
            with self.scope.enter_function():
                self._interpret_nested(self.shell.functions[program])
            set_arguments(self.trace.variables, saved_arguments)
        elif program in {"source", "."} and len(words) > 1:
            text = self._read_script(words[1])
            if text is None and not _ENVIRONMENT_SETUP_FILES.search(words[1]):
                reason = "this sourced file was not found; pass it with --with FILE"
                self.trace.warnings.append((display_text(words[1]), reason))
            self._interpret_nested(tokenize(text or ""))
        elif program == "eval":
            self._interpret_nested(tokenize(" ".join(words[1:])))
        else:
            return False
        return True

    def _find_script(self, words: list[str], stdin: str | None) -> tuple[str, list[str]]:
        """Return the shell code that a command runs in another process, and its arguments."""
        names = [word.rpartition("/")[2] for word in words]
        has_shell = False
        for index, word in enumerate(words):
            has_shell = has_shell or names[index] in {"bash", "sh"}  # srun has a -c of its own
            if word == "--wrap" or (has_shell and _COMMAND_FLAG.fullmatch(word)):
                return "".join(words[index + 1 : index + 2]), words[index + 3 :]
            if word.startswith("--wrap="):
                return word.partition("=")[2], []
            may_run = index == 0 or names[0] in _SCRIPT_RUNNERS
            if may_run and word.endswith(_SCRIPT_SUFFIXES) and (text := self._read_script(word)):
                return text, words[index + 1 :]
        return (stdin or "") if _SCRIPT_RUNNERS.intersection(names[:1]) else "", []

    def _read_script(self, name: str) -> str | None:
        return self.shell.written_files.get(normpath(name)) or self.shell.read_script_text(name)

    def _interpret_process(self, text: str, arguments: list[str], slurm: SlurmAllocation) -> None:
        """Interpret a script that another shell runs, with the variables that Slurm sets for it."""
        if not text:
            return
        variables = {} if slurm == self.shell.slurm else slurm.variables
        if self.shell.slurm.num_nodes:  # a step may use a part of the job's nodes
            variables.pop("SLURM_JOB_NUM_NODES", None)
        with self.scope.enter_subshell(is_new_process=True), self.scope.enter_command(variables):
            set_arguments(self.trace.variables, arguments)
            shell = self.shell._replace(slurm=slurm)
            _ShellInterpreter(tokenize(text), shell, self.depth + 1).run()

    def _interpret_nested(self, script: Sequence[ShellToken]) -> None:
        _ShellInterpreter(script, self.shell, self.depth + 1).run()

    def _expand_text(self, raw: str) -> str:
        return expand_text(raw, self.trace.variables)
