"""The private methods and attributes of transformers and accelerate."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def build_from_config(model_class: Any, config: Any) -> Any:
    """Build a model with random weights. Only the auto classes have a public `from_config`."""
    return model_class._from_config(config)


def get_model_classes(auto_class: Any) -> Any:
    """Return an auto class's mapping from config classes to model classes."""
    return auto_class._model_mapping


def apply_tp_plan(model: Any, mesh: Any) -> None:
    """Apply the model's own TP plan, as `from_pretrained` of the newest tested release does."""
    config = import_module("transformers.distributed").DistributedConfig(tp_size=mesh.size())
    tp_plan, *_ = model._resolve_parallel_plans(config)
    model._mesh_manager = None  # the mesh is passed instead
    tensor_parallel = import_module("transformers.distributed.tensor_parallel")
    tensor_parallel.apply_tensor_parallelism(model, mesh, tp_plan)


def reset_accelerate() -> None:
    """Clear the global state of accelerate, so that another job can start in this process."""
    state = import_module("accelerate.state")
    state.AcceleratorState._reset_state(reset_partial_state=True)
    state.GradientState._reset_state()
