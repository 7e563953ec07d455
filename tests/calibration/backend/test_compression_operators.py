"""The kernels that compression is lowered to, against the operators that torch dispatches."""

import ctypes
from functools import partial
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

import torch.distributed as dist  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils._pytree import tree_leaves  # noqa: E402

from rehearsal.calibration.backend.compression import gradient_compression as backend  # noqa: E402
from rehearsal.calibration.backend.compression.vector_all_reduce import start_mean  # noqa: E402
from rehearsal.models.kernel_work import KernelWork  # noqa: E402
from rehearsal.simulator.lowering.data_parallel.compression_operators import (  # noqa: E402
    average_kernels,
    decode_kernel,
    encode_kernels,
)
from rehearsal.simulator.lowering.data_parallel.gradient_compression import (  # noqa: E402
    GradBuffer,
    build_compression_rounds,
)
from rehearsal.simulator.lowering.layers.parameter_tensors import ParamTensor  # noqa: E402
from rehearsal.simulator.planning.sections.synchronization import SynchronizationSection  # noqa: E402
from rehearsal.simulator.primitives.compression.compressed_sizes import METHODS, Encoding  # noqa: E402
from rehearsal.simulator.primitives.scheme_functions.usage import VectorUsage  # noqa: E402
from rehearsal.simulator.primitives.scheme_functions.vector import Vector, decode, encode  # noqa: E402
from rehearsal.simulator.primitives.workload import iter_leaf_items  # noqa: E402

NUM_RANKS = 4
# Two equal matrices, a convolution, a vector, and a matrix that is too thin to compress.
SHAPES = [torch.Size(each) for each in ((96, 64), (96, 64), (64, 8, 3, 3), (96,), (2, 64))]
LENGTH = sum(shape.numel() for shape in SHAPES)
# These launch several kernels, and pass over their input several times.
COMPOSITE = {"topk": "top-k selection", "linalg_qr": "QR"}
WRITE_ONLY = {"copy_", "index_put_", "new_zeros"}  # their first argument is not read


class Group:
    """A process group whose collectives only record their bytes."""

    def __init__(self):
        self.messages = []

    def size(self):
        return NUM_RANKS

    def rank(self):
        return 0

    def record(self, pattern, tensor, *_, **__):
        self.messages.append((pattern, tensor.nbytes))
        if pattern != "all-reduce":  # the output must not hold arbitrary indices
            ctypes.memset(tensor.data_ptr(), 0, tensor.nbytes)
        future = torch.futures.Future()
        future.set_result([tensor])
        return SimpleNamespace(get_future=lambda: future, wait=lambda: None)


class OperatorLog(TorchDispatchMode):
    """Records the name and the bytes read and written of every operator that has a kernel."""

    def __init__(self):
        super().__init__()
        self.operators = []

    def __torch_dispatch__(self, operator, _, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        name = operator.overloadpacket.__name__
        if not (operator.is_view or name == "_unsafe_view" or "empty" in name):
            touched = [args[1:] if name in WRITE_ONLY else args, result]
            if name in {"index", "index_put_"}:  # only the selected elements
                touched = [args[1], *[args[2] if name == "index_put_" else result] * 2]
            tensors = filter(torch.is_tensor, tree_leaves(touched))
            self.operators.append((name, sum(tensor.nbytes for tensor in tensors)))
        return result


@pytest.fixture
def group(monkeypatch):
    group = Group()
    for name, pattern in (
        ("all_reduce", "all-reduce"),
        ("all_gather_into_tensor", "all-gather"),
        ("all_to_all_single", "all-to-all"),
    ):
        monkeypatch.setattr(dist, name, partial(group.record, pattern))
    return group


def build_exchange(sync, group, values):
    """Return a function that reduces `values`: PyTorch's hook, or else the backend's codec."""
    bucket = backend._HookBucket(values, SHAPES)
    if sync.compression == "power-sgd":
        state = powerSGD_hook.PowerSGDState(group, sync.compression_rank)
        state.iter = state.start_powerSGD_iter
        return partial(powerSGD_hook.powerSGD_hook, state, bucket)
    if sync.compression in {"fp16", "bf16"}:
        return partial(getattr(default_hooks, f"{sync.compression}_compress_hook"), group, bucket)
    reduction = backend._build_group_reduction(group, sync, values.dtype)
    return lambda: list(reduction(values))


@pytest.mark.parametrize(
    ("keys", "dtype"),
    [
        *(({"compression": name}, torch.float32) for name in ("fp16", "bf16", "sign", "one-bit")),
        ({"compression": "top-k", "compression_share": 0.1}, torch.float32),
        ({"compression": "random-k", "compression_share": 0.1}, torch.float32),
        ({"compression": "power-sgd", "compression_rank": 1}, torch.float32),
        ({"compression": "power-sgd", "compression_rank": 2}, torch.float32),
        ({"compression": "power-sgd", "compression_rank": 4}, torch.float32),
        ({"compression": "power-sgd", "compression_rank": 4}, torch.bfloat16),
    ],
    ids=str,
)
def test_lowered_kernels_and_collectives_are_those_that_torch_runs(group, keys, dtype):
    sync = SynchronizationSection(**keys)
    exchange = build_exchange(sync, group, torch.randn(LENGTH).to(dtype))
    exchange()  # the first call has no error to feed back
    group.messages.clear()
    with OperatorLog() as log:
        exchange()

    tensors = tuple(ParamTensor(shape.numel(), shape[0]) for shape in SHAPES)
    rounds = build_compression_rounds(sync, GradBuffer(LENGTH, dtype.itemsize, tensors), NUM_RANKS)
    messages = [
        (message.pattern, message.num_bytes) for each in rounds for message in each.messages
    ]
    assert messages == group.messages

    check_kernels([item for each in rounds for item in each.kernels], log.operators, 0.002)


@pytest.mark.parametrize("method", METHODS)
def test_kernels_of_a_compressed_vector_are_those_that_torch_runs(group, method):
    length, encoding = 1_000_001, Encoding(method, 0.1)
    plain = Vector(VectorUsage(length, "float32"), torch.randn(length))
    with OperatorLog() as log:
        vector = encode(plain, encoding, seed=1)
    check_kernels(encode_kernels(encoding, length, 4), log.operators, 0.01)
    with OperatorLog() as log:
        decode(vector)
    check_kernels([decode_kernel(encoding, length, 4)], log.operators, 0.01)
    transport = SimpleNamespace(
        start=lambda _, run, __: run(),
        start_all_reduce=dist.all_reduce,
        all_gather=dist.all_gather_into_tensor,
        start_all_gather=dist.all_gather_into_tensor,
    )
    with OperatorLog() as log:
        start_mean(vector, transport, group).decode()
    check_kernels(average_kernels(encoding, length, 4, NUM_RANKS), log.operators, 0.01)


def check_kernels(items, operators, tolerance):
    kernels = [
        kernel for kernel, _, count in iter_leaf_items(items, "backward") for _ in range(int(count))
    ]
    assert all(isinstance(kernel, KernelWork) and kernel.is_compression for kernel in kernels)
    names = [kernel.name for kernel in kernels]
    for operator, name in COMPOSITE.items():
        assert names.count(name) == [each for each, _ in operators].count(operator)
    kernels = [kernel for kernel in kernels if kernel.name not in COMPOSITE.values()]
    operators = [each for each in operators if each[0] not in COMPOSITE]
    assert sum(kernel.launches for kernel in kernels) == len(operators)
    num_bytes = sum(size for _, size in operators)
    assert sum(kernel.bytes_accessed for kernel in kernels) == pytest.approx(
        num_bytes, rel=tolerance
    )
