"""FSDP1 keeps tensors of frozen blocks alive, as the memory model assumes."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.multiprocessing.reductions import StorageWeakRef
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.checkpoint import checkpoint

NUM_BLOCKS = 6


class CheckpointedBlocks(nn.Module):
    def __init__(self, is_frozen, is_reentrant):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(NUM_BLOCKS))
        self.blocks.requires_grad_(not is_frozen)
        self.norm = nn.LayerNorm(8)
        self.is_reentrant = is_reentrant
        self.num_live_storages = None

    def forward(self, x):
        storages = []

        def track_storage(tensor):
            storages.append(StorageWeakRef(tensor.untyped_storage()))

        def count_live_storages(_):
            self.num_live_storages = sum(not storage_ref.expired() for storage_ref in storages)

        x = x * 1
        x.register_hook(count_live_storages)
        for block in self.blocks:
            track_storage(x)
            x.register_hook(track_storage)
            x = checkpoint(block, x, use_reentrant=self.is_reentrant)
        return self.norm(x).sum()


@pytest.fixture
def fake_process_group():
    dist.init_process_group("fake", rank=0, world_size=2, store=FakeStore())
    yield
    dist.destroy_process_group()


@pytest.mark.usefixtures("fake_process_group")
@pytest.mark.parametrize(
    ("is_frozen", "is_reentrant", "expected_live"),
    [(True, True, 2 * NUM_BLOCKS - 1), (True, False, 0), (False, True, 0)],
)
def test_only_frozen_reentrant_blocks_keep_inputs_until_backward_ends(
    is_frozen, is_reentrant, expected_live
):
    module = CheckpointedBlocks(is_frozen, is_reentrant)
    policy, cpu = ModuleWrapPolicy({nn.Linear}), torch.device("cpu")
    sharded = FullyShardedDataParallel(module, auto_wrap_policy=policy, device_id=cpu)
    sharded(torch.ones(4, 8, requires_grad=True)).backward()
    assert module.num_live_storages == expected_live
