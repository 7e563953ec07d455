"""NCCL's socket variables become `cluster.network.sockets`, and exports set them again."""

import pytest

import rehearsal

COMMAND = (
    "torchrun --nnodes {nodes} --nproc_per_node 8 pretrain_gpt.py --num-layers 2 --hidden-size 256"
    " --num-attention-heads 4 --seq-length 128 --micro-batch-size 1 --global-batch-size 16 --bf16"
)


def import_script(path, variables, nodes=2):
    path.write_text(f"export NCCL_IB_DISABLE=1 {variables}\n{COMMAND.format(nodes=nodes)}\n")
    return rehearsal.import_plan(path).plan


@pytest.mark.parametrize(
    ("variables", "sockets"),
    [
        ("", None),
        ("NCCL_SOCKET_NTHREADS=2 NCCL_NSOCKS_PERTHREAD=8", 16),
        ("NCCL_SOCKET_NTHREADS=32 NCCL_NSOCKS_PERTHREAD=2", 32),  # at most 16 threads
        ("NCCL_SOCKET_NTHREADS=12 NCCL_NSOCKS_PERTHREAD=8", 60),  # at most 64 sockets
        ("NCCL_SOCKET_NTHREADS=4", 4),
        ("NCCL_NSOCKS_PERTHREAD=4", 1),  # no helper thread by default
        ("NCCL_SOCKET_NTHREADS=many NCCL_NSOCKS_PERTHREAD=-2", None),
    ],
)
def test_import_counts_sockets_as_nccl_does(tmp_path, variables, sockets):
    assert import_script(tmp_path / "run.sh", variables).cluster.network.sockets == sockets


def test_one_node_has_no_sockets(tmp_path):
    plan = import_script(tmp_path / "run.sh", "NCCL_SOCKET_NTHREADS=4", nodes=1)
    assert plan.cluster.network is None


@pytest.mark.parametrize(("sockets", "threads"), [(16, 4), (7, 1)])
def test_export_sets_both_variables(tmp_path, sockets, threads):
    plan = import_script(tmp_path / "run.sh", "").replace({"cluster.network.sockets": sockets})
    text = rehearsal.export_plan(plan, "megatron")
    assert f"export NCCL_SOCKET_NTHREADS={threads}\n" in text
    assert f"export NCCL_NSOCKS_PERTHREAD={sockets // threads}\n" in text


def test_queue_pairs_of_rdma_survive_import_and_export(tmp_path):
    path = tmp_path / "run.sh"
    variable = "NCCL_IB_QPS_PER_CONNECTION=4"
    assert import_script(path, variable).cluster.network.queue_pairs is None  # it uses TCP
    path.write_text(f"export {variable}\n{COMMAND.format(nodes=2)}\n")
    plan = rehearsal.import_plan(path).plan
    assert plan.cluster.network.queue_pairs == 4
    assert f"export {variable}\n" in rehearsal.export_plan(plan, "megatron")
