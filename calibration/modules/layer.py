"""One layer of the table as a torch module: its operators, wired as the table says."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop
from typing_extensions import override

from rehearsal.calibration.modules.adapters import Adapter, adapter_role, columns_of
from rehearsal.calibration.modules.table import Recipe, module_of
from rehearsal.models.functions import Loss
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Operator
from rehearsal.models.wiring import FIRST_TOKEN, INPUT, LAST_TOKEN, PREVIOUS, carried

Values = dict[str, Any]
"""What operators put out, by their names: tensors, or tuples of them."""


class Step(NamedTuple):
    """One operator in its turn.

    Fields:
        operator: its row of the table, which says how tensor ranks split it.
        module: name of the module that executes it.
        reads: values in the order of the module's arguments.
        adapters: LoRA adapters that add to its output.
    """

    operator: Operator
    module: str
    reads: tuple[str, ...]
    adapters: list[Adapter]


class LayerModule(nn.Module):
    """The operators of a layer.

    Takes and puts out one tensor, or a tuple whose first goes to the next layer and
    whose others are the stack of values left for later ones.

    Fields:
        layer: its row of the table.
        steps: its operators and their modules, in forward order.
        recomputes_core: whether the core of attention is computed again in backward
            instead of kept.
        stops: whether what is computed again ends where no gradient needs more.
        autocast: dtype of compute and activations, if the parameters are wider.
    """

    def __init__(self, layer: Layer, recipe: Recipe, model: Model) -> None:
        super().__init__()
        self.layer = layer
        self.recomputes_core = False
        self.stops = True
        self.autocast: torch.dtype | None = None
        self.steps: list[Step] = []
        named = (name for names in layer.reads.values() for name in names)
        self._read_by_name = {*named, *layer.leaves, layer.puts_out}
        down = ""
        for index, operator in enumerate(layer.operators):
            role = adapter_role(operator)
            if role == "down":
                down = self._add(operator, recipe)
            elif role == "up":
                base, later = self.steps[-1], layer.operators[index:]
                columns = columns_of(operator, base.operator, later, model)
                base.adapters.append(Adapter(down, self._add(operator, recipe), columns))
            elif not role and not _is_loss(operator):
                name = self._add(operator, recipe)
                reads = layer.reads.get(operator.name, (PREVIOUS,))
                self.steps.append(Step(operator, name, reads, []))
                self.get_submodule(name).requires_grad_(not _is_frozen(layer))

    def _add(self, operator: Operator, recipe: Recipe) -> str:
        """Register the module of an operator, and return its name."""
        name = operator.name.replace(" ", "_").replace(".", "_")
        while hasattr(self, name):
            name += "_again"
        self.add_module(name, module_of(operator, recipe))
        return name

    @override
    def forward(self, *inputs: Tensor) -> Tensor | tuple[Tensor, ...]:
        """Input of the next layer, and behind it the stack."""
        first, *stack = inputs
        values: Values = {INPUT: first, PREVIOUS: first}
        left_alone = len(stack) - self.layer.takes
        for number, value in enumerate(stack[left_alone:], start=1):
            values[carried(number)] = value
        for core, steps in self._runs():
            if core and self.recomputes_core:
                put_out = self.again(self._run, steps, values)
            else:
                put_out = self._run(steps, values)
            values = values | put_out
        stack = [*stack[:left_alone], *(values[name] for name in self.layer.leaves)]
        result: Tensor = values[self.layer.puts_out]
        return (result, *stack) if stack else result

    def again(self, forward: Any, *inputs: Any) -> Any:
        """Run a part of the layer that keeps nothing but its inputs."""
        with set_checkpoint_early_stop(enable=self.stops):
            return checkpoint(forward, *inputs, use_reentrant=False)

    def _runs(self) -> list[tuple[bool, list[Step]]]:
        """Steps, those of the core of attention together."""
        runs: list[tuple[bool, list[Step]]] = []
        for step in self.steps:
            is_core = step.operator.is_core_attention
            if not runs or runs[-1][0] != is_core:
                runs.append((is_core, []))
            runs[-1][1].append(step)
        return runs

    def _run(self, steps: list[Step], values: Values) -> Values:
        """Outputs of some steps, as far as a later one reads them."""
        put_out = Values()
        for step in steps:
            module = self.get_submodule(step.module)
            arguments = [_read(values | put_out, name) for name in step.reads]
            output = self._call(module, *arguments)
            for adapter in step.adapters:
                narrow = self._call(self.get_submodule(adapter.down), arguments[0])
                update = self._call(self.get_submodule(adapter.up), narrow)
                output = adapter.add(output, update)
            put_out[PREVIOUS] = output
            if step.operator.name in self._read_by_name:
                put_out[step.operator.name] = put_out[PREVIOUS]
        return put_out

    def _call(self, module: nn.Module, *arguments: Any) -> Any:
        """Output of one operator; one with parameters runs under autocast.

        Its output is cast too, since autocast leaves norms in fp32 and the plan's
        activations and messages are in the compute precision.
        """
        if self.autocast is None or next(module.parameters(), None) is None:
            return module(*arguments)
        with torch.autocast(arguments[0].device.type, self.autocast):
            return module(*arguments).to(self.autocast)


def _is_frozen(layer: Layer) -> bool:
    """Whether only the adapters of a layer are trained; a tied head owns no weight."""
    is_marked = any(getattr(each, "is_frozen", False) for each in layer.operators)
    return bool(layer.frozen) or is_marked


def _is_loss(operator: Operator) -> bool:
    return isinstance(operator, Elementwise) and isinstance(operator.function, Loss)


def _read(values: Values, name: str) -> Any:
    """Value that a step reads by a word of `rehearsal.models.wiring`."""
    if name == FIRST_TOKEN:
        return values[INPUT][:, 0]
    if name == LAST_TOKEN:
        return values[INPUT][:, -1]
    return values[name]
