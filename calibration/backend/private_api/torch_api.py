"""Torch's private functions, classes, operators and attributes, under names of our own.

A name in `PRIVATE_NAMES` is resolved when it is imported from here. A release that lacks it
therefore breaks only the commands that need it, and a command loads only its own parts of torch.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import cache
from pkgutil import resolve_name
from typing import Any
from unittest.mock import patch

import torch

from rehearsal.calibration.backend.private_api import parse_release

_ATTENTION = "torch:ops.aten._scaled_dot_product"
PRIVATE_NAMES = {
    # Dispatch modes and tensor subclasses
    "TorchDispatchMode": "torch.utils._python_dispatch:TorchDispatchMode",
    "get_dispatch_mode": "torch.utils._python_dispatch:_get_current_dispatch_mode",
    "get_dispatch_mode_stack": "torch.utils._python_dispatch:_get_current_dispatch_mode_stack",
    "pop_dispatch_mode": "torch.utils._python_dispatch:_pop_mode_temporarily",
    "is_wrapper_subclass": "torch.utils._python_dispatch:is_traceable_wrapper_subclass",
    "DisableTorchDispatch": "torch._C:_DisableTorchDispatch",
    "DisableTorchFunction": "torch._C:DisableTorchFunction",
    "disabled_torch_function": "torch._C:_disabled_torch_function_impl",
    "make_subclass": "torch:Tensor._make_subclass",
    "make_wrapper_subclass": "torch:Tensor._make_wrapper_subclass",
    "FakeTensor": "torch._subclasses.fake_tensor:FakeTensor",
    "FakeTensorMode": "torch._subclasses.fake_tensor:FakeTensorMode",
    "active_fake_mode": "torch._guards:active_fake_mode",
    "tree_leaves": "torch.utils._pytree:tree_leaves",
    "tree_map_only": "torch.utils._pytree:tree_map_only",
    "dynamo_counters": "torch._dynamo.utils:counters",
    # Autograd
    "get_autograd_node": "torch._C:_current_autograd_node",
    "get_graph_task_id": "torch._C:_current_graph_task_id",
    "get_sequence_number": "torch.autograd:_get_sequence_nr",
    "run_backward": "torch.autograd.graph:_engine_run_backward",
    # Process groups and their users
    "FakeStore": "torch.testing._internal.distributed.fake_pg:FakeStore",
    "FakeWork": "torch._C._distributed_c10d:FakeWork",
    "create_work_from_future": "torch._C._distributed_c10d:_create_work_from_future",
    "fake_collective_kernels": "torch.distributed._tools.fake_collectives:",
    "get_default_store": "torch.distributed.distributed_c10d:_get_default_store",
    "resolve_process_group": "torch.distributed.distributed_c10d:_resolve_process_group",
    "all_to_all_single_autograd": (
        "torch.distributed._functional_collectives:all_to_all_single_autograd"
    ),
    "clear_sharding_cache": "torch.distributed.tensor.debug:_clear_sharding_prop_cache",
    "register_ddp_hook": "torch.distributed:_register_comm_hook",
    "set_ddp_ignored_parameters": (
        "torch.nn.parallel:DistributedDataParallel._set_params_and_buffers_to_ignore_for_model"
    ),
    "FSDPParamGroup": "torch.distributed.fsdp._fully_shard._fsdp_param_group:FSDPParamGroup",
    # The caching allocator
    "record_memory_history": "torch.cuda.memory:_record_memory_history",
    "take_memory_snapshot": "torch.cuda.memory:_snapshot",
    # Muon
    "torch_muon": "torch.optim._muon:",
    "adjust_muon_lr": "torch.optim._muon:_adjust_lr",
    "orthogonalize": "torch.optim._muon:_zeropower_via_newtonschulz",
    # Operators
    "choose_sdpa_backend": "torch:_fused_sdp_choice",
    "cpu_attention": f"{_ATTENTION}_flash_attention_for_cpu",
    "cpu_attention_backward": f"{_ATTENTION}_flash_attention_for_cpu_backward",
    "cudnn_attention": f"{_ATTENTION}_cudnn_attention",
    "cudnn_attention_backward": f"{_ATTENTION}_cudnn_attention_backward",
    "efficient_attention": f"{_ATTENTION}_efficient_attention",
    "efficient_attention_backward": f"{_ATTENTION}_efficient_attention_backward",
    "flash_attention": f"{_ATTENTION}_flash_attention",
    "flash_attention_backward": f"{_ATTENTION}_flash_attention_backward",
    "math_attention": f"{_ATTENTION}_attention_math",
    "foreach_norm": "torch:_foreach_norm",
    "scaled_mm": "torch:_scaled_mm",
    "sleep_on_gpu": "torch.cuda:_sleep",
    "GROUPED_MM_OP": "torch:ops.aten._grouped_mm.default",
    "ITEM_OP": "torch:ops.aten._local_scalar_dense.default",
    "UNSAFE_VIEW_OP": "torch:ops.aten._unsafe_view.default",
    "RANGE_ENTER_OP": "torch:ops.profiler._record_function_enter_new.default",
    "RANGE_EXIT_OP": "torch:ops.profiler._record_function_exit._RecordFunction",
}
"""The module and the attribute path of each name, as `pkgutil.resolve_name` reads them."""


def __getattr__(name: str) -> Any:
    """Return the object that `PRIVATE_NAMES` lists under a name."""
    if name not in PRIVATE_NAMES:
        raise AttributeError(name)
    try:
        globals()[name] = resolve_name(PRIVATE_NAMES[name])
    except AttributeError as error:
        raise ImportError(f"this torch lacks {PRIVATE_NAMES[name].replace(':', '.')}") from error
    return globals()[name]


def get_schema(op: Any) -> Any:
    """Return an operator's schema; None for a higher-order operator."""
    return getattr(op, "_schema", None)


def get_overload_packet(op: Any) -> Any:
    """Return the operator of which `op` is an overload, such as `aten.add` for `add.Tensor`."""
    return getattr(op, "_overloadpacket", op)


@cache
def keep_operators_alive() -> None:
    """Never free an operator's Python object, so that dispatch modes can run in several threads.

    `torch.ops` creates these objects on first use, without a lock, and the dispatcher caches a
    borrowed pointer. If two threads call a new operator at once, the second object replaces the
    first, and a later call crashes on the freed one.
    """
    initialize = torch._ops.OpOverload.__init__
    operators = []

    def initialize_and_keep(operator: Any, *args: Any, **kwargs: Any) -> None:
        initialize(operator, *args, **kwargs)
        operators.append(operator)

    torch._ops.OpOverload.__init__ = initialize_and_keep


def get_node_number(node: Any) -> int:
    """Return the sequence number that an autograd node got in the forward pass."""
    return int(node._sequence_nr())


def get_storage_id(storage: Any) -> int:
    """Return a number that is the same for all views of a storage, even if it has no data."""
    return int(storage._cdata)


def get_local_tensor(dtensor: Any) -> Any:
    """Return a DTensor's shard. Unlike `to_local`, this dispatches no operator."""
    return dtensor._local_tensor


def get_parameter_dict(module: Any) -> dict[str, Any]:
    """Return the dict of a module's own parameters, which accepts any tensor."""
    parameters: dict[str, Any] = module._parameters
    return parameters


def get_buffer_dict(module: Any) -> dict[str, Any]:
    """Return the dict of a module's own buffers."""
    buffers: dict[str, Any] = module._buffers
    return buffers


def clear_forward_order(fsdp_module: Any) -> None:
    """Make FSDP forget its forward passes, by whose order the next backward pass would prefetch."""
    fsdp_module._get_fsdp_state()._comm_ctx.post_forward_order.clear()


@contextmanager
def allow_fake_parameter_copies() -> Iterator[None]:
    """Let `type(parameter)(data, **vars(parameter))` copy a fake parameter, as accelerate does.

    Torch allows that since 2.13.
    """
    fake_class = __getattr__("FakeTensor")
    create = fake_class.__new__

    def create_or_copy(cls: type, *args: Any, **kwargs: Any) -> Any:
        if "fake_device" in kwargs or "_fake_device" in kwargs:
            return torch.nn.Parameter(args[0], kwargs["requires_grad"])
        return create(cls, *args, **kwargs)

    is_old = parse_release(torch.__version__) < (2, 13)
    with patch.object(fake_class, "__new__", create_or_copy) if is_old else nullcontext():
        yield
