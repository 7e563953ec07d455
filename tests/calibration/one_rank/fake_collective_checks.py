"""Check the values of the fake collectives. They replace kernels, so this needs its own process.

To try another release of torch:

    PYTHONPATH=FOLDER python -m tests.calibration.one_rank.fake_collective_checks
"""

import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from rehearsal.calibration.devices import Device
from rehearsal.calibration.one_rank.fake_collectives import FAKE_COLLECTIVES
from rehearsal.calibration.one_rank.fake_group import join_fake_group
from tests.programs.command_line import build_parser

WORLD_SIZE = 4
LOCAL = torch.arange(1.0, 9.0)


def make_nans(*shape):
    return torch.full(shape, torch.nan)


def check_outputs_repeat_the_local_data():
    def gather_in_place(out):
        dist.all_gather_into_tensor(out, out[:8].copy_(LOCAL))

    def gather_coalesced(out):
        with dist._coalescing_manager():
            for half in out.chunk(2):
                dist.all_gather_into_tensor(half, LOCAL)

    def exchange(out):
        ops = [dist.P2POp(dist.isend, LOCAL, 1), dist.P2POp(dist.irecv, out, 3)]
        for work in dist.batch_isend_irecv(ops):
            work.wait()

    quarters = list(LOCAL.chunk(4))
    for size, run in (
        (32, lambda out: dist.all_gather_into_tensor(out, LOCAL)),
        (32, lambda out: dist.all_gather(list(out.chunk(4)), LOCAL)),
        (32, lambda out: dist.gather(LOCAL, list(out.chunk(4)))),
        (32, gather_in_place),
        (64, gather_coalesced),
        (2, lambda out: dist.reduce_scatter_tensor(out, LOCAL)),
        (2, lambda out: dist.reduce_scatter(out, quarters)),
        (2, lambda out: dist.scatter(out, quarters)),
        (8, lambda out: dist.all_to_all(list(out.chunk(4)), quarters)),
        (8, lambda out: dist.all_to_all_single(out, LOCAL)),
        (19, lambda out: dist.all_to_all_single(out, LOCAL, [2, 5, 6, 6], [2] * 4)),
        (8, exchange),
    ):
        for output in (make_nans(size), make_nans(size, 2)[:, 0]):
            run(output)
            assert output.equal(LOCAL.repeat(8)[:size]), (run.__code__.co_firstlineno, output)
    objects = [None] * WORLD_SIZE
    dist.all_gather_object(objects, {"rank": 0})
    assert objects == [{"rank": 0}] * WORLD_SIZE


def check_messages_without_local_data_are_random():
    for receive, dtype in ((dist.recv, torch.float8_e4m3fn), (dist.broadcast, torch.bfloat16)):
        receive(output := make_nans(300, 300).to(dtype), 1)
        assert 0.01 < output.float().std() < 0.04


def check_compiled_collectives_are_filled_and_counted():
    @torch.compile(backend="aot_eager", fullgraph=True)
    def run(tensor):
        gathered = functional.all_gather_tensor(tensor, 0, dist.group.WORLD)
        shard = functional.reduce_scatter_tensor(2 * gathered, "sum", 0, dist.group.WORLD)
        return functional.all_reduce(shard, "sum", dist.group.WORLD)

    with FAKE_COLLECTIVES.count(Device()) as counts:
        assert run(LOCAL).equal(2 * LOCAL)
    kinds = ("all-gather", 4, 128), ("reduce-scatter", 4, 128), ("all-reduce", 4, 32)
    assert counts.calls == dict.fromkeys(kinds, 1)
    assert counts.copies == {(128, False): 1, (32, False): 1}


def check_ddp_gets_its_gradients():
    for hook in (None, fp16_compress_hook):
        model = DistributedDataParallel(torch.nn.Linear(8, 1, bias=False))
        if hook:
            model.register_comm_hook(None, hook)
        model(LOCAL).backward()
        assert model.module.weight.grad[0].equal(LOCAL / WORLD_SIZE)


if __name__ == "__main__":
    build_parser(__doc__).parse_args()
    join_fake_group(WORLD_SIZE, WORLD_SIZE)
    check_outputs_repeat_the_local_data()
    check_messages_without_local_data_are_random()
    check_compiled_collectives_are_filled_and_counted()
    check_ddp_gets_its_gradients()
