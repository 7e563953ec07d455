"""`cluster.gpus`, parallel sizes of "all", and the kinds of parallelism in a single plan."""

import pickle
import tomllib
from pathlib import Path

import pytest

from rehearsal import Plan, PlanError, export_plan, import_plan, load_example, simulate

PLAN = Plan(model="llama3.2-1b", global_=64, device="h100", gpus_per_node=8)
MOE = PLAN.replace(model="mixtral-8x7b", num_layers=4)
RL = load_example("grpo-qwen3-32b-128gpu")
NODE_FILES = sorted((Path(__file__).parents[2] / "oracles" / "nodes").iterdir())


def get_size(plan):
    return plan.cluster.nodes, plan.cluster.gpus_per_node


def get_layout(plan):
    layout = plan.parallelism
    return layout.tensor, layout.pipeline, layout.context, layout.data, layout.expert


def describe_error(plan, **changes):
    with pytest.raises(PlanError) as error:
        plan.replace(**changes)
    (issue,) = error.value.faults
    return f"{issue.key}: {issue.problem}; {issue.hint}"


@pytest.mark.parametrize(("gpus", "size"), [(1, (1, 1)), (4, (1, 4)), (8, (1, 8)), (32, (4, 8))])
def test_gpus_fill_one_node_and_then_whole_nodes(gpus, size):
    assert get_size(PLAN.replace(gpus=gpus)) == size


def test_a_later_size_replaces_an_earlier_one_and_keeps_the_size_of_a_node():
    part = PLAN.replace(nodes=4).replace(gpus=2)

    assert get_size(part) == (1, 2)
    assert get_size(part.replace(gpus=16)) == get_size(part.replace(nodes=2)) == (2, 8)
    assert get_size(simulate(part).plan.replace(gpus=16)) == (2, 8)
    assert get_size(part.replace(gpus=None)) == (1, 8)
    assert get_size(PLAN.replace(gpus=16).replace(gpus_per_node=4)) == (4, 4)


def test_gpus_resize_sites_in_proportion():
    sites = {"nodes": [2, 1], "bandwidth": "10 Gbit/s", "latency": "5 ms"}
    plan = PLAN.replace(sites=sites, global_=96)

    assert plan.replace(gpus=48).cluster.sites.nodes == (4, 2)
    assert plan.replace(gpus=48).replace({"sites.nodes": [1, 1]}).cluster.nodes == 2
    assert "a multiple of 24 resizes" in describe_error(plan, gpus=32)


@pytest.mark.parametrize("file", NODE_FILES, ids=lambda file: file.stem)
def test_a_job_uses_the_first_gpus_of_a_topology_file(file):
    whole = Plan(model="gpt2", global_=48, micro=2, device="h100", topology_file=str(file))
    one, two = (simulate(whole.replace(gpus=gpus)) for gpus in (1, 2))

    assert one.step_time_s == simulate(whole.replace(topology_file=None)).step_time_s
    assert one.step_time_s / 2 < two.step_time_s < one.step_time_s
    assert two.plan.replace(gpus=None) == whole


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"gpus": 12}, "whole nodes of 8; allowed: 1 to 8, or a multiple of 8 such as 8 or 16"),
        ({"gpus": 16, "nodes": 4}, "remove gpus or nodes, or set gpus_per_node = 4"),
        ({"tensor": "all", "context": "all"}, 'allowed: "all" for one size, and numbers for'),
        ({"tensor": 8, "pipeline": "all", "gpus": 4}, "allowed: a multiple of 8 GPUs"),
        ({"tensor": "most"}, 'allowed: 1 or more, or "all"'),
        ({"parallelism": "tensr"}, "did you mean 'tensor'? allowed: data, fsdp, tensor"),
    ],
)
def test_a_bad_size_gets_one_message_with_what_is_allowed(changes, message):
    assert message in describe_error(PLAN, **changes)


def test_errors_of_sizes_in_a_file_have_their_lines(tmp_path):
    path = tmp_path / "plan.toml"
    path.write_text(f'{PLAN}\ngpus = 12\n[parallelism]\ntensor = "all"\npp = "all"\n', "utf-8")
    with pytest.raises(PlanError) as error:
        Plan.load(path)

    lines = path.read_text("utf-8").splitlines()
    assert [lines[issue.line - 1] for issue in error.value.faults] == ["gpus = 12", 'pp = "all"']


@pytest.mark.parametrize(
    ("changes", "layout"),
    [
        ({"tensor": "all"}, (32, 1, 1, 1, 1)),
        ({"tensor": 8, "pipeline": "all"}, (8, 4, 1, 1, 1)),
        ({"data": 4, "context": "All"}, (1, 1, 8, 4, 1)),
        ({"tensor": 2, "data": "all"}, (2, 1, 1, 16, 1)),
        ({"tensor": 4, "expert": "all"}, (4, 1, 1, 8, 8)),
        ({"expert": 8, "pipeline": "all"}, (1, 4, 1, 8, 8)),
        ({"tensor": "all", "scheme": "diloco", "workers": 4}, (8, 1, 1, 4, 1)),
    ],
)
def test_all_takes_the_gpus_that_the_other_sizes_leave(changes, layout):
    assert get_layout(MOE.replace(gpus=32, **changes)) == layout


def test_all_follows_the_size_through_automatic_choices_and_files():
    plan = PLAN.replace(gpus=4, tensor="all", library="nemo")
    copies = [
        simulate(plan).plan,
        plan.with_recomputation(),
        pickle.loads(pickle.dumps(plan)),
        *(Plan.from_mapping(tomllib.loads(text)) for text in (str(plan), plan.dump())),
    ]

    for copy in copies:
        assert get_layout(copy.replace(gpus=16)) == (16, 1, 1, 1, 1)
    # The library's defaults follow the number.
    assert plan.parallelism.sequence
    assert not plan.replace(gpus=1).parallelism.sequence


def test_gpus_means_the_generators_only_in_an_rl_plan():
    assert RL.replace(gpus=64).rollout.gpus == 64
    assert RL.replace(gpus=64).cluster.nodes == RL.cluster.nodes
    assert RL.replace({"cluster.gpus": 96}, gpus=32).cluster.nodes == 12
    assert Plan(RL, gpus=64).rollout.gpus == 64
    assert Plan(model="gpt2", global_=8, device="h100", gpus=2).cluster.gpus == 2


def test_a_kind_replaces_the_layout_but_keeps_options_that_suit_any():
    plan = load_example("llama3-70b-64gpu").replace(recompute="full", balance="time")
    pipeline = plan.replace(parallelism="pipeline").parallelism

    assert (pipeline.pipeline, pipeline.tensor, pipeline.schedule) == (64, 1, "1f1b")
    assert (pipeline.recompute, pipeline.balance, pipeline.zero) == ("full", "time", 0)
    assert get_layout(plan.replace(pipeline=8, parallelism="TP")) == (8, 8, 1, 1, 1)
    assert Plan(PLAN, parallelism="fsdp").parallelism.zero == 3


@pytest.mark.parametrize(
    ("model", "names"), [("alexnet", ["fc6", "fc7", "fc8"]), ("resnet50", ["head"])]
)
def test_hybrid_splits_the_final_dense_layers(model, names):
    rules = PLAN.replace(parallelism="hybrid", model=model).parallelism.layers

    assert [(rule.match, rule.split) for rule in rules] == [(name, "neurons") for name in names]


def test_export_is_that_of_the_written_out_plan():
    derived = PLAN.replace(gpus=4, tensor="all", library="megatron-lm")
    written = PLAN.replace(nodes=1, gpus_per_node=4, tensor=4, library="megatron-lm")

    assert export_plan(derived) == export_plan(written)


def test_import_derives_the_batch_from_gpus_and_kinds(tmp_path):
    script = tmp_path / "job.sh"
    script.write_text(
        "torchrun --nproc_per_node 4 pretrain_gpt.py --num-layers 8 --hidden-size 1024"
        " --num-attention-heads 16 --seq-length 1024 --micro-batch-size 2 --bf16"
        " --tensor-model-parallel-size 2\n"
    )
    larger = import_plan(script, {"gpus": 16}).plan
    pipelined = import_plan(script, {"gpus": 8, "parallelism": "pipeline"}).plan

    assert (get_size(larger), get_layout(larger)) == ((4, 4), (2, 1, 1, 8, 1))
    assert larger.batch.global_ == 16
    assert get_layout(pipelined) == (1, 8, 1, 1, 1)
    with pytest.raises(PlanError, match="whole nodes of 4"):
        import_plan(script, {"gpus": 6})
