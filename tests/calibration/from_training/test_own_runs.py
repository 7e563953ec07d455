"""A profile returns its own runs within 3 %, when they are predicted from the users' own plans."""

from math import exp, log
from random import Random
from statistics import median

import pytest

from rehearsal import Plan, calibrate, simulate

TOLERANCE = 0.03

DENSE = {
    "model": {"name": "llama3.2-1b", "layers": 4, "sequence_length": 2048},
    "batch": {"global": 32, "micro": 2},
    "cluster": {"device": "h100", "nodes": 2, "gpus_per_node": 4},
}
GRPO = {
    "model": {"name": "qwen2.5-0.5b", "layers": 4},
    "batch": {"global": 32, "micro": 2, "padding": "packed"},
    "training": {"objective": "grpo"},
    "rollout": {"prompts": 16, "samples_per_prompt": 4, "tensor": 1, "prompt_length": 100}
    | {"response_length": 200, "max_response_length": 512},
}
ETHERNET = {"cluster.network.link": "ethernet-10"}
JOBS = {
    "dense": {},
    "fsdp": {"parallelism.zero": 3, "training.library": "hf-fsdp"},
    "pipeline": {"parallelism.tensor": 2, "parallelism.pipeline": 2},
    "automatic micro-batch": {"batch.micro": None, "batch.global": 128},
    "launch-bound": {"model.sequence_length": 64, "batch.micro": 1},
    "tcp": ETHERNET,
    "pcie": {"cluster.device": "rtx-4090", "cluster.network.link": "roce-100"},
    "convnet": {"model": {"name": "resnet18"}, "batch": {"global": 512, "micro": 64}},
    "graph": {"cluster.nodes": 4, "cluster.network.topology": "ring"},
    "sites": {"cluster.sites": {"count": 2, "bandwidth": "10 Gbit/s", "latency": "10 ms"}},
    "offloading": {"parallelism.zero": 2, "training.offload": True},
    "lora": {"model.lora_rank": 16},
    "moe": {"model": {"name": "mixtral-8x7b", "layers": 2, "sequence_length": 1024}}
    | {"parallelism.expert": 4},
    "data loader": {"cluster.read_rate": 20},
    "measured device step": {"device_step.time": "80 ms"},
    "parameter server": ETHERNET | {"synchronization.scheme": "parameter-server"},
    "rl": GRPO,
    "local sgd": ETHERNET | {"synchronization": {"scheme": "local-sgd", "period": 4}},
    "diloco": ETHERNET | {"synchronization": {"scheme": "diloco", "workers": 2, "period": 10}},
    "gossip": ETHERNET | {"synchronization.scheme": "gossip"},
    "asynchronous": ETHERNET | {"synchronization.scheme": "asynchronous"},
    "mixed gpus": {"cluster.stragglers": [{"nodes": [1], "device": "a100"}]},
}


def build_plan(job, growth=1):
    """Return a job on `growth` times its nodes, with the same batch per GPU."""
    plan = Plan.from_mapping(DENSE, JOBS[job])
    sizes = {"cluster.nodes": plan.cluster.nodes, "batch.global": plan.batch.global_}
    return plan.replace({key: growth * size for key, size in sizes.items()})


def draw_factor(random, low, high):
    return exp(random.uniform(log(low), log(high)))


def measure(plans, factors):
    """Return runs that take some factors times their uncalibrated predictions."""
    pairs = zip(plans, factors, strict=True)
    return [(plan, factor * simulate(plan).step_time_s) for plan, factor in pairs]


def fit(runs, folder):
    path = folder / "site.toml"
    calibrate(runs).save(path)
    return {"cluster.profile": str(path)}


def assert_returns(runs, profile):
    predicted = [simulate(plan, overrides=profile).step_time_s for plan, _ in runs]
    assert predicted == pytest.approx([time for _, time in runs], rel=TOLERANCE)


@pytest.mark.parametrize("factor", [0.5, 0.9, 1.4, 1.7, 3, 10])
def test_a_lone_run_is_returned_however_far_off_it_is(factor, tmp_path):
    runs = measure([build_plan("fsdp")], [factor])
    assert_returns(runs, fit(runs, tmp_path))


@pytest.mark.parametrize("job", JOBS)
def test_a_lone_run_of_any_kind_of_job_is_returned(job, tmp_path):
    runs = measure([build_plan(job)], [draw_factor(Random(job), 0.5, 10)])
    assert_returns(runs, fit(runs, tmp_path))


@pytest.mark.parametrize("job", JOBS)
def test_runs_of_one_job_on_two_sizes_are_returned(job, tmp_path):
    random = Random(f"two sizes of {job}")
    factor = draw_factor(random, 0.7, 3)
    factors = [factor, factor * draw_factor(random, 0.7, 2)]
    runs = measure([build_plan(job), build_plan(job, growth=2)], factors)
    assert_returns(runs, fit(runs, tmp_path))


@pytest.mark.parametrize("seed", range(6))
def test_runs_of_three_jobs_are_returned(seed, tmp_path):
    random = Random(seed)
    jobs = random.sample([job for job in JOBS if job not in {"pcie", "mixed gpus"}], 3)
    runs = measure(map(build_plan, jobs), [draw_factor(random, 0.7, 3) for _ in jobs])
    assert_returns(runs, fit(runs, tmp_path))


@pytest.mark.parametrize(
    "change",
    [
        {"batch.global": 128},
        {"batch.micro": 1},
        {"cluster.network.link": "ethernet-100"},
        {"cluster.network.topology": "ring"},
        {"parallelism.shard": 4},
        {"parallelism.reshard": False},
    ],
    ids=lambda change: next(iter(change)),
)
def test_runs_that_differ_in_one_key_are_returned(change, tmp_path):
    plan = build_plan("fsdp")
    runs = measure([plan, plan.replace(change)], [1.1, 1.9])
    assert_returns(runs, fit(runs, tmp_path))


def test_runs_are_returned_when_they_are_added_one_by_one(tmp_path):
    plans = [build_plan("dense", growth) for growth in (1, 2, 4)]
    runs = measure(plans, [1.6, 1.2, 2.5])
    profile = {}
    for count, (plan, time) in enumerate(runs, start=1):
        profile = fit([(plan.replace(profile), time)], tmp_path)
        assert_returns(runs[:count], profile)


@pytest.mark.parametrize("factors", [(1.0, 1.2), (1.1, 2.2), (1.5, 2.0, 4.0)])
def test_runs_of_one_plan_that_disagree_give_their_middle(factors, tmp_path):
    plan = build_plan("dense")
    runs = measure([plan] * len(factors), factors)
    times = [time for _, time in runs]
    result = simulate(plan, overrides=fit(runs, tmp_path))
    assert result.step_time_s == pytest.approx(median(times), rel=TOLERANCE)
    low, high = result.interval_s
    assert low <= min(times)
    assert max(times) <= high
    assert "runs of this job disagree" in result.text()
