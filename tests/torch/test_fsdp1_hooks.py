"""What real FSDP1 keeps alive of frozen blocks, as `sharding/lingering.py` assumes."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.checkpoint import checkpoint

BLOCKS = 6


class Blocks(nn.Module):
    def __init__(self, is_frozen, is_reentrant):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(BLOCKS))
        self.blocks.requires_grad_(not is_frozen)
        self.norm = nn.LayerNorm(8)
        self.is_reentrant = is_reentrant
        self.live = None

    def forward(self, x):
        storages = []

        def watch(tensor):
            storages.append(StorageWeakRef(tensor.untyped_storage()))

        def count(_):
            self.live = sum(not each.expired() for each in storages)

        x = x * 1
        x.register_hook(count)
        for block in self.blocks:
            watch(x)
            x.register_hook(watch)
            x = checkpoint(block, x, use_reentrant=self.is_reentrant)
        return self.norm(x).sum()


@pytest.fixture
def two_ranks():
    dist.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("two_ranks")
@pytest.mark.parametrize(
    ("is_frozen", "is_reentrant", "live"),
    [(True, True, 2 * BLOCKS - 1), (True, False, 0), (False, True, 0)],
)
def test_inputs_and_their_gradients_at_the_end_of_backward(is_frozen, is_reentrant, live):
    module = Blocks(is_frozen, is_reentrant)
    policy, cpu = ModuleWrapPolicy({nn.Linear}), torch.device("cpu")
    sharded = FullyShardedDataParallel(module, auto_wrap_policy=policy, device_id=cpu)
    sharded(torch.ones(4, 8, requires_grad=True)).backward()
    assert module.live == live
