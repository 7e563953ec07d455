"""Commands that a shell script would run, found without running anything.

Variables, arrays, arithmetic, conditions and functions are followed as a shell does
when no argument is given. What another program would print is unknown, and stays so in
every word that it reaches.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple

from rehearsal.simulator.interop.importing.shell.conditions import holds
from rehearsal.simulator.interop.importing.shell.expansion import (
    TooLong,
    Variables,
    arguments,
    document,
    fields,
    is_unknown,
    joined,
    readable,
)
from rehearsal.simulator.interop.importing.shell.tokens import Token, tokens

_ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)(\+?)=(.*)", re.DOTALL)
_ENDS = {"\n", ";", "&", "&&", "||", "|", ";;", ";&", ";;&", ")", "("}
_REDIRECTIONS = {"<", ">", ">>", "&>", "&>>", ">&", "<&", ">|", "<<<"}
_DECLARATIONS = {"export", "declare", "local", "readonly", "typeset", "set"}
_SETS_NUMBER = re.compile(r"\w+\+?=(?:[\"']?\d+[\"']?$|.*--\w)", re.DOTALL)
_COMPARISONS = {"=", "==", "!=", "-eq", "-ne", "-lt", "-le", "-gt", "-ge"}
_SHELLS = {"sbatch", "bash", "sh", "srun", "salloc"}
_ENVIRONMENTS = re.compile(r"activate|conda|rc$|profile|set_env|lmod|modules")
"""Sourced files that set up software, not the job."""
_MOST_STEPS = 20_000
_DEEPEST = 8


class Reading(NamedTuple):
    """What a script comes to.

    Fields:
        commands: words of each, in order.
        documents: here documents, such as a DeepSpeed configuration.
        variables: at its end, by name.
        doubts: choices that depend on unknown values, each with what was done.
    """

    commands: list[list[str]]
    documents: list[str]
    variables: Variables
    doubts: list[tuple[str, str]]


def read_script(
    text: str,
    variables: Variables | None = None,
    sourced: Callable[[str], str | None] = lambda _: None,
) -> Reading:
    """Commands, documents and variables of a script.

    Args:
        text: of the script.
        variables: that are set before.
        sourced: text of a file that the script reads; None where there is none.

    Raises:
        TooLong: the script never ends, or a value has no end.
    """
    reading = Reading([], [], dict(variables or {}), [])
    _Reader(list(tokens(text)), reading, sourced, {}, 0).block(set(), is_run=True)
    return reading


class _Reader:
    """A place in a script, and what is known there."""

    def __init__(
        self,
        script: Sequence[Token],
        reading: Reading,
        sourced: Callable[[str], str | None],
        functions: dict[str, Sequence[Token]],
        depth: int,
    ) -> None:
        self.script, self.reading, self.sourced = script, reading, sourced
        self.functions, self.depth = functions, depth
        self.place = 0
        self.undecided = ""  # an unknown value that the latest condition compared

    def block(self, ends: set[str], *, is_run: bool) -> tuple[str, bool]:
        """Read up to one of some words; return it, and the last command's success."""
        succeeded, is_next = True, is_run
        while self.place < len(self.script):
            token = self.script[self.place]
            if token.kind == "word" and token.text in ends:
                self.place += 1
                return token.text, succeeded
            if token.kind == "operator":
                if token.text in ends:
                    self.place += 1
                    return token.text, succeeded
                self.place += 1
                joins = {"&&": succeeded, "||": not succeeded}
                is_next = is_run and joins.get(token.text, True)
                continue
            result = self._statement(is_run=is_next)
            succeeded = result if is_next else succeeded
            if len(self.reading.commands) > _MOST_STEPS:
                raise TooLong(f"the script runs more than {_MOST_STEPS:,} commands")
        return "", succeeded

    def _statement(self, *, is_run: bool) -> bool:
        token = self.script[self.place]
        word = token.text if token.kind == "word" else ""
        self.place += 1
        if word in {"if", "case"}:
            begin, outer, self.undecided = self.place, self.undecided, ""
            (self._choice if word == "if" else self._case)(is_run=is_run)
            body = self.script[begin : self.place] if self.undecided else ()
            if any(_SETS_NUMBER.match(each.text) for each in body):
                reason = "not known, so a branch that sets values was chosen as if empty"
                self.reading.doubts.append((self.undecided, reason))
            self.undecided = outer
        elif word in {"while", "until"}:
            self._while(is_run=is_run, wanted=word == "while")
        elif word == "for":
            self._loop(is_run=is_run)
        elif word == "{":
            self.block({"}"}, is_run=is_run)
        elif word == "function" or self._is_function():
            self._function(word)
        else:
            self.place -= 1
            return self._command(is_run=is_run)
        return True

    def _choice(self, *, is_run: bool) -> None:
        """`if`, up to `fi`: the first part whose condition holds."""
        is_open = is_run
        _, succeeded = self.block({"then"}, is_run=is_open)
        while True:
            end, _ = self.block({"elif", "else", "fi"}, is_run=is_open and succeeded)
            is_open = is_open and not succeeded
            if end == "elif":
                _, succeeded = self.block({"then"}, is_run=is_open)
            elif end == "else":
                succeeded = True
            else:
                return

    def _while(self, *, is_run: bool, wanted: bool) -> None:
        """`while`: once, and again only where it takes the script's arguments."""
        begin, left = self.place, self._num_arguments()
        while True:
            _, found = self.block({"do"}, is_run=is_run)
            self.block({"done"}, is_run=is_run and found == wanted)
            if self._num_arguments() >= left:
                return
            self.place, left = begin, self._num_arguments()

    def _num_arguments(self) -> int:
        return len(self.reading.variables.get("@", ()))

    def _loop(self, *, is_run: bool) -> None:
        """`for`: once, with the first value."""
        header = self._words_until({"do"})
        name, values = header[0] if header else "", header[2:]
        found = [field for v in values for field in self._fields(v)] if is_run else []
        if found:
            self.reading.variables[name] = found[0]
        before = len(self.reading.commands)
        self.block({"done"}, is_run=is_run and (bool(found) or name.startswith("((")))
        if len(found) > 1 and any(
            found[0] in command and sum(word[:2] == "--" for word in command) > 3
            for command in self.reading.commands[before:]
        ):
            reason = f"only the first value, {readable(found[0])}, is imported"
            self.reading.doubts.append((f"the loop over {name}", reason))

    def _words_until(self, ends: set[str]) -> list[str]:
        """Words up to one of some, which is read too."""
        words: list[str] = []
        while self.place < len(self.script):
            token = self.script[self.place]
            self.place += 1
            if token.text in ends:
                break
            if token.kind == "word":
                words.append(token.text)
        return words

    def _case(self, *, is_run: bool) -> None:
        """`case`, up to `esac`: the first part whose pattern fits."""
        subject = self._words_until({"in"})
        value = self._joined(subject[0]) if subject and is_run else ""
        if is_unknown(value):
            self.undecided = readable(value)
        is_open = is_run
        while self.place < len(self.script):
            while self._text() in {"\n", ";", "("}:
                self.place += 1
            if self._text() == "esac":
                self.place += 1
                return
            patterns = self._words_until({")"})
            fits = is_open and any(
                fnmatchcase(value, self._joined(pattern)) for pattern in patterns
            )
            end, _ = self.block({";;", ";&", ";;&", "esac"}, is_run=fits)
            is_open = is_open and not fits
            if end == "esac":
                return

    def _text(self) -> str:
        return self.script[self.place].text if self.place < len(self.script) else "esac"

    def _is_function(self) -> bool:
        after = [token.text for token in self.script[self.place : self.place + 2]]
        return after == ["(", ")"]

    def _function(self, word: str) -> None:
        """Keep the body of a function, for when it is called."""
        name = self._text() if word == "function" else word
        self._words_until({"{"})
        begin = self.place
        self.block({"}"}, is_run=False)
        self.functions[name] = self.script[begin : self.place - 1]

    def _command(self, *, is_run: bool) -> bool:
        """Read one command; return whether it succeeds, as far as can be known."""
        raw: list[str] = []
        while self.place < len(self.script):
            token = self.script[self.place]
            is_test = raw[:1] == ["[["] and raw[-1] != "]]"
            if token.kind == "operator" and token.text in _ENDS and not is_test:
                break
            self.place += 1
            if token.kind.endswith("document"):
                if is_run:
                    is_plain = token.kind.startswith("quoted")
                    variables = self.reading.variables
                    text = token.text if is_plain else document(token.text, variables)
                    self.reading.documents.append(text)
                    if raw and raw[0] in _SHELLS:
                        self._inner(list(tokens(text)))
            elif token.text in _REDIRECTIONS and not is_test:
                self.place += 1  # over the file
                if raw and raw[-1].isdecimal():
                    raw.pop()
            elif token.text != "\n":
                raw.append(token.text)
        if not raw and self.place < len(self.script) and self._text() in {"(", ")"}:
            self.place += 1
        return self._run(raw) if is_run and raw else True

    def _run(self, raw: list[str]) -> bool:
        is_negated = raw[0] == "!"
        raw = raw[is_negated:]
        raw = raw[raw[:1] == ["env"] :]
        while raw and (given := _ASSIGNMENT.fullmatch(raw[0])):
            self._assign(given[1], given[3], is_added=bool(given[2]))
            raw = raw[1:]
        if not raw:
            return True
        if raw[0] in {"[", "[[", "test"} or raw[0].startswith("(("):
            if _COMPARISONS & set(raw):
                unknown = filter(is_unknown, map(self._joined, raw))
                self.undecided = readable(next(unknown, self.undecided))
            return holds(raw, self.reading.variables) != is_negated
        if self._is_builtin(raw):
            return True
        words = [field for word in raw for field in self._fields(word)]
        self._record(words)
        return (words[:1] == ["false"]) == is_negated

    def _record(self, words: list[str]) -> None:
        commands = self.reading.commands
        if commands and words and words[0].startswith("--"):
            reason = "starts a line after a broken `\\`; read as part of the command"
            self.reading.doubts.append((readable(words[0]), reason))
            commands[-1] = [word for word in commands[-1] if word.strip()] + words
            return
        commands.append(words)
        if words:
            self._enter(words)

    def _is_builtin(self, raw: list[str]) -> bool:
        """Apply a command if it only changes variables; return whether it does."""
        if raw[0] == "shift":
            count = self._joined(raw[1]) if len(raw) > 1 else "1"
            for _ in range(min(int(count), 9) if count.isdecimal() else 1):
                self._shift()
        elif raw[0] == "let":
            for word in map(self._joined, raw[1:]):
                name, _, expression = word.partition("=")
                self._assign(name.strip(), f"$(({expression}))", is_added=False)
        elif raw[0] in _DECLARATIONS:
            for given in filter(None, map(_ASSIGNMENT.fullmatch, raw[1:])):
                self._assign(given[1], given[3], is_added=bool(given[2]))
        else:
            return False
        return True

    def _shift(self) -> None:
        """Take the first argument away, as `shift` does."""
        self._start_with(list(self.reading.variables.get("@", []))[1:])

    def _start_with(self, words: Sequence[str]) -> list[str]:
        """Replace the arguments; return those before."""
        variables = self.reading.variables
        before = list(variables.get("@", []))
        for place in range(1, len(before) + 1):
            variables.pop(str(place), None)
        variables.update(arguments(words))
        return before

    def _enter(self, words: list[str]) -> None:
        """Go on in what a command reads as a script: a function, a file, a text."""
        first = words[0].rpartition("/")[2]
        if self.depth >= _DEEPEST:
            return
        if first in self.functions:
            before = self._start_with(words[1:])
            self._inner(self.functions[first])
            self._start_with(before)
        elif first in {"source", "."} and len(words) > 1:
            text = self.sourced(words[1])
            if text is None and not _ENVIRONMENTS.search(words[1]):
                reason = "this sourced file was not found; pass it with --with FILE"
                self.reading.doubts.append((readable(words[1]), reason))
            self._inner(list(tokens(text or "")))
        elif first == "eval":
            self._inner(list(tokens(" ".join(words[1:]))))
        elif "-c" in words and {"bash", "sh"} & {w.rpartition("/")[2] for w in words}:
            shell = next(i for i, w in enumerate(words) if w.endswith("sh"))
            if "-c" in words[shell:]:  # srun has a -c of its own
                after = words[words.index("-c", shell) + 1 :]
                self._inner(list(tokens("".join(after[:1]))))
        elif first in _SHELLS or first.endswith(".sh"):
            self._start_script(words)

    def _start_script(self, words: list[str]) -> None:
        """Go on in another script that a command starts, if it can be read."""
        place = next((i for i, word in enumerate(words) if word.endswith(".sh")), None)
        if place is not None and (text := self.sourced(words[place])):
            before = self._start_with(words[place + 1 :])
            self._inner(list(tokens(text)))
            self._start_with(before)

    def _inner(self, script: Sequence[Token]) -> None:
        reader = _Reader(script, self.reading, self.sourced, self.functions, self.depth + 1)
        reader.block(set(), is_run=True)

    def _assign(self, name: str, raw: str, *, is_added: bool) -> None:
        variables = self.reading.variables
        old = variables.get(name)
        if raw.startswith("("):
            inner = tokens(raw[1:-1])
            words = [t.text for t in inner if t.kind == "word"]
            values = [field for word in words for field in self._fields(word)]
            before = old if isinstance(old, list) else [old] if old else []
            variables[name] = [*before, *values] if is_added else values
            return
        value = self._joined(raw)
        if is_added and isinstance(old, list):
            variables[name] = [*old, value]
        else:
            variables[name] = f"{old or ''}{value}" if is_added else value

    def _fields(self, raw: str) -> list[str]:
        return fields(raw, self.reading.variables)

    def _joined(self, raw: str) -> str:
        return joined(raw, self.reading.variables)
