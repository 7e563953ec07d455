"""One `Layer` as a torch module that runs its operators in data-flow order."""

from __future__ import annotations

from itertools import groupby
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop
from typing_extensions import override

from rehearsal.calibration.backend.models.lora import (
    LoraAdapter,
    adapter_role,
    find_adapter_columns,
)
from rehearsal.calibration.backend.models.registry import ModuleOptions, build_operator_module
from rehearsal.models.dataflow import (
    FIRST_TOKEN,
    LAST_TOKEN,
    LAYER_INPUT,
    PREVIOUS_OUTPUT,
    skip_input_name,
)
from rehearsal.models.elementwise.elementwise_functions import Loss
from rehearsal.models.model import Layer, Model
from rehearsal.models.operators import Elementwise, Operator

NamedOutputs = dict[str, Any]
"""Operator outputs by operator name: tensors, or tuples of tensors."""


class OperatorStep(NamedTuple):
    """An operator, the submodule that executes it, its inputs and its LoRA adapters."""

    operator: Operator
    module_name: str
    input_names: tuple[str, ...]
    adapters: list[LoraAdapter]


class LayerModule(nn.Module):
    """A torch module that runs the operators of one model layer.

    Inputs and outputs are one tensor, or a tuple of that tensor and the stack of skip connections.

    Fields:
        recomputes_attention: Whether core attention is checkpointed.
        checkpoint_early_stop: Whether recomputation stops after the last saved tensor.
        autocast_dtype: The compute dtype, if the parameters have higher precision.
        uses_adapters: False while the base weights serve as a reference model.
    """

    def __init__(self, layer: Layer, options: ModuleOptions, model: Model) -> None:
        super().__init__()
        self.layer = layer
        self.recomputes_attention = False
        self.checkpoint_early_stop = True
        self.autocast_dtype: torch.dtype | None = None
        self.uses_adapters = True
        self.steps: list[OperatorStep] = []
        named_inputs = (name for names in layer.operator_inputs.values() for name in names)
        self._named_outputs = {*named_inputs, *layer.skip_outputs, layer.output_name}

        # A LoRA adapter's `down` and `up` operators follow the operator that it adapts, and join
        # its step. The adapter's other operators and the loss get no submodule.
        lora_a_name = ""
        for index, operator in enumerate(layer.operators):
            role = adapter_role(operator)
            if role == "down":
                lora_a_name = self._register_operator(operator, options)
            elif role == "up":
                base_step = self.steps[-1]
                later_operators = layer.operators[index:]
                columns = find_adapter_columns(operator, base_step.operator, later_operators, model)
                lora_b_name = self._register_operator(operator, options)
                base_step.adapters.append(LoraAdapter(lora_a_name, lora_b_name, columns))
            elif not role and not _is_loss(operator):
                name = self._register_operator(operator, options)
                input_names = layer.operator_inputs.get(operator.name, (PREVIOUS_OUTPUT,))
                self.steps.append(OperatorStep(operator, name, input_names, []))
                self.get_submodule(name).requires_grad_(not _is_frozen(layer))

    def _register_operator(self, operator: Operator, options: ModuleOptions) -> str:
        """Register the module of an operator, and return its name."""
        name = operator.name.replace(" ", "_").replace(".", "_")
        # Names may repeat in a layer, or collide with attributes of `nn.Module`.
        while hasattr(self, name):
            name += "_again"
        self.add_module(name, build_operator_module(operator, options))
        return name

    @override
    def forward(self, *inputs: Tensor) -> Tensor | tuple[Tensor, ...]:
        """Return the next layer's input, followed by the skip connections."""
        hidden, *skip_stack = inputs
        values: NamedOutputs = {LAYER_INPUT: hidden, PREVIOUS_OUTPUT: hidden}
        num_untouched = len(skip_stack) - self.layer.num_skip_inputs
        for position, value in enumerate(skip_stack[num_untouched:], start=1):
            values[skip_input_name(position)] = value
        for is_core_attention, group in groupby(self.steps, _is_core_attention):
            steps = list(group)
            if is_core_attention and self.recomputes_attention:
                outputs = self.run_checkpointed(self._run_steps, steps, values)
            else:
                outputs = self._run_steps(steps, values)
            values = values | outputs
        skip_stack[num_untouched:] = [values[name] for name in self.layer.skip_outputs]
        result: Tensor = values[self.layer.output_name]
        return (result, *skip_stack) if skip_stack else result

    def run_checkpointed(self, forward: Any, *inputs: Any) -> Any:
        """Run `forward` under activation checkpointing."""
        with set_checkpoint_early_stop(enable=self.checkpoint_early_stop):
            return checkpoint(forward, *inputs, use_reentrant=False)

    def _run_steps(self, steps: list[OperatorStep], values: NamedOutputs) -> NamedOutputs:
        """Run the given operators' submodules, and return the outputs that later ones read."""
        outputs = NamedOutputs()
        for step in steps:
            module = self.get_submodule(step.module_name)
            arguments = [_resolve_input(values | outputs, name) for name in step.input_names]
            output = self._call_module(module, *arguments)
            if self.uses_adapters:
                for adapter in step.adapters:
                    low_rank = self._call_module(self.get_submodule(adapter.down), arguments[0])
                    update = self._call_module(self.get_submodule(adapter.up), low_rank)
                    output = adapter.add(output, update)
            outputs[PREVIOUS_OUTPUT] = output
            if step.operator.name in self._named_outputs:
                outputs[step.operator.name] = outputs[PREVIOUS_OUTPUT]
        return outputs

    def _call_module(self, module: nn.Module, *arguments: Any) -> Any:
        """Run one operator, under autocast if it has parameters.

        Its output is cast too, since autocast leaves norms in fp32 and the plan's
        activations and messages are in the compute precision.
        """
        if self.autocast_dtype is None or next(module.parameters(), None) is None:
            return module(*arguments)
        with torch.autocast(arguments[0].device.type, self.autocast_dtype):
            return module(*arguments).to(self.autocast_dtype)


def _is_core_attention(step: OperatorStep) -> bool:
    return step.operator.is_core_attention


def _is_frozen(layer: Layer) -> bool:
    """Return whether a layer's base weights are frozen, so that only LoRA adapters train."""
    has_frozen_operator = any(getattr(op, "is_frozen", False) for op in layer.operators)
    return bool(layer.frozen_operators) or has_frozen_operator


def _is_loss(operator: Operator) -> bool:
    return isinstance(operator, Elementwise) and isinstance(operator.function, Loss)


def _resolve_input(values: NamedOutputs, name: str) -> Any:
    """Return the tensor that an operator's input name refers to, such as the first token."""
    if name == FIRST_TOKEN:
        return values[LAYER_INPUT][:, 0]
    if name == LAST_TOKEN:
        return values[LAYER_INPUT][:, -1]
    return values[name]
