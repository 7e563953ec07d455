"""Small test plans, and a pool of local rank processes that run them."""

import tomllib
from contextlib import ExitStack
from functools import partial

from rehearsal.calibration.backend.parameter_servers.process_layout import num_processes
from rehearsal.calibration.backend.processes.local_world import LocalWorld
from rehearsal.calibration.backend.processes.rank_placement import local_slots
from rehearsal.calibration.backend.training.trainer import train
from rehearsal.calibration.backend.training.training_task import build_task
from rehearsal.simulator.planning.plan import Plan
from rehearsal.simulator.prediction.freeze import freeze_plan
from rehearsal.simulator.prediction.step.job import build_job
from tests.oracles.reference_training import train_single_process

COMMON_SECTIONS = """
[training]
precision = "fp32"
optimizer = "momentum"
framework = "torch"
[cluster]
device = "v100"
nodes = 1
gpus_per_node = 2
fabric = "nvlink-2"
"""

MLP = f"""
[model]
family = "mlp"
widths = [16, 32, 32, 32, 10]
[batch]
global = 16
micro = 2
{COMMON_SECTIONS}
"""

GPT = f"""
[model]
family = "gpt"
layers = 4
hidden = 32
heads = 4
sequence_length = 8
vocabulary = 64
[batch]
global = 8
micro = 1
{COMMON_SECTIONS}
"""

LLAMA = f"""
[model]
family = "llama"
layers = 2
hidden = 32
heads = 4
kv_heads = 2
feed_forward = 48
sequence_length = 8
vocabulary = 64
[batch]
global = 8
micro = 2
{COMMON_SECTIONS}
"""

MLA = LLAMA.replace(
    "kv_heads = 2",
    "q_lora_rank = 24\nkv_lora_rank = 16\nqk_nope_head_dim = 8\n"
    "qk_rope_head_dim = 4\nv_head_dim = 6",
)

MOE = f"""
[model]
family = "llama"
layers = 2
hidden = 32
heads = 4
feed_forward = 48
sequence_length = 8
vocabulary = 64
experts = 4
top_k = 2
expert_feed_forward = 16
[batch]
global = 8
micro = 1
{COMMON_SECTIONS}
"""

LOCALLY_CONNECTED = f"""
[model]
name = "coates-11.2b"
image = 128
thinning = 121
[batch]
global = 4
micro = 2
{COMMON_SECTIONS}
"""

FIXED_POINT = {"training__precision": "fixed16", "cluster__device": "diannao"}


ROLLOUT = """
[rollout]
prompts = 4
samples_per_prompt = 4
prompt_length = 2
response_length = 4
max_response_length = 6
"""


def with_grpo(plan_toml):
    """Turn the TOML of a transformer's plan into that of an RL job."""
    return plan_toml.replace("[training]", '[training]\nobjective = "grpo"') + ROLLOUT


def make_plan(plan_toml, **changes):
    """Parse a plan and apply overrides such as `parallelism__tensor=2`."""
    overrides = {key.replace("__", "."): value for key, value in changes.items()}
    plan = Plan.from_mapping(tomllib.loads(plan_toml)).replace(overrides)
    if plan.parallelism.expert > 1 and plan.parallelism.expert_imbalance is None:
        return plan.replace(expert_imbalance=1)  # real runs route evenly
    return plan


def shorten(plan):
    """Keep two micro-batches and two blocks per pipeline rank, since each costs Python time."""
    parallelism = plan.parallelism
    num_microbatches = min(plan.num_microbatches, 2 * parallelism.pipeline)
    changes = {"batch.global": num_microbatches * plan.batch.micro * parallelism.data}
    if plan.model.layers:
        changes["model.layers"] = min(plan.model.layers, 2 * parallelism.pipeline)
    return plan.replace(changes)


class WorldPool:
    """Starts a set of local rank processes per world size on first use, and reuses it."""

    def __init__(self):
        self._stack = ExitStack()
        self._world_by_size = {}
        self._reference_cache = {}

    def run(self, task, world_size):
        world = self._world_by_size.get(world_size)
        if world is None or not world.pids:
            world = self._stack.enter_context(LocalWorld(local_slots(world_size)))
            self._world_by_size[world_size] = world
        return world.run(task)

    def train_with_reference(self, plan):
        """Return the reports of all ranks, and the single-process reference parameters.

        DDP rebuilds its buckets in the second step, so the third one is recorded.
        """
        task = build_task(build_job(freeze_plan(plan)), warm_up=2, steps=0, return_parameters=True)
        reports = self.run(partial(train, task), num_processes(freeze_plan(plan)))
        return reports, self.reference_parameters(task)

    def reference_parameters(self, task):
        """Return the parameters after single-process training, cached across parallel layouts."""
        plan = task.plan
        rules = plan.parallelism.layers
        per_slice_updates = [rule.updates for rule in rules if rule.updates == "each-portion"]
        layout_key = (plan.parallelism.data, rules) if per_slice_updates else ()
        cache_key = repr((plan.model, plan.batch, plan.training, layout_key))
        if cache_key not in self._reference_cache:
            (self._reference_cache[cache_key],) = self.run(partial(train_single_process, task), 1)
        return self._reference_cache[cache_key]

    def close(self):
        self._stack.close()
