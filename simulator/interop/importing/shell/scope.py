"""Track the variables of a shell script through functions, subshells and single commands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from rehearsal.simulator.interop.importing.shell.expansion import ShellVariables


@dataclass(slots=True)
class ShellScope:
    """The variables that a command sees.

    Fields:
        exported: The names that child processes inherit.
        exports_all: Whether `set -a` is in effect.
    """

    variables: ShellVariables
    exported: set[str]
    exports_all: bool = False
    # For each running function, the outer values that its local variables shadow.
    _shadowed: list[dict[str, str | list[str] | None]] = field(default_factory=list)

    def assign(self, name: str, value: str | list[str]) -> None:
        """Assign a variable in the innermost scope that declares it."""
        self.variables[name] = value
        if self.exports_all:
            self.exported.add(name)

    def declare_local(self, name: str) -> bool:
        """Make a variable local to the running function; return False if it already is."""
        is_new = bool(self._shadowed) and name not in self._shadowed[-1]
        if is_new:
            self._shadowed[-1][name] = self.variables.get(name)
        return is_new

    @contextmanager
    def enter_function(self) -> Iterator[None]:
        """Drop the variables that are declared local within the block."""
        self._shadowed.append({})
        yield
        self._restore(self._shadowed.pop())

    @contextmanager
    def enter_command(self, assignments: ShellVariables) -> Iterator[None]:
        """Export variables for the block only, as in `NAME=value command`."""
        previous = {name: self.variables.get(name) for name in assignments}
        newly_exported = assignments.keys() - self.exported
        self.variables.update(assignments)
        self.exported |= newly_exported
        yield
        self._restore(previous)
        self.exported -= newly_exported

    @contextmanager
    def enter_subshell(self, *, is_new_process: bool = False) -> Iterator[None]:
        """Undo the block's changes afterwards. A new process sees only exported variables."""
        variables = dict(self.variables)
        exported = set(self.exported)
        exports_all = self.exports_all
        if is_new_process:
            self._restore(dict.fromkeys(variables.keys() - exported))
        yield
        self.variables.clear()
        self.variables.update(variables)
        self.exported = exported
        self.exports_all = exports_all

    def _restore(self, values: Mapping[str, str | list[str] | None]) -> None:
        for name, value in values.items():
            if value is None:
                self.variables.pop(name, None)
            else:
                self.variables[name] = value
