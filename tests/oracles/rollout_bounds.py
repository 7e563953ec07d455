"""Lower bounds on the phases of an RL step; see `bounds.py` for the arguments."""

from pathlib import Path
from statistics import mean

from tests.oracles import bounds

MIN_LENGTH_FRACTION = 0.9  # of the mean, in the updates that stand for all


def _mean_length(file):
    return mean(map(int, Path(file).read_text().split()))


def phase_seconds(plan, settings):
    """Return the FLOP of generation, scoring and the updates over the peak FLOP/s of their GPUs."""
    num_gpus = plan["cluster.nodes"] * plan["cluster.gpus_per_node"]
    generator_gpus = plan.get("rollout.gpus", 0)

    def forward_seconds(tokens):
        # FLOP are convex in the length, so samples of the mean length need the fewest.
        samples = {
            "batch.global": plan["rollout.prompts"] * plan["rollout.samples_per_prompt"],
            "model.sequence_length": MIN_LENGTH_FRACTION * tokens,
        }
        return bounds.compute_seconds(plan | samples, settings) / 3

    response_length = plan.get("rollout.response_length") or _mean_length(
        plan["rollout.lengths_file"]
    )
    training = forward_seconds(plan["rollout.prompt_length"] + response_length)
    training *= num_gpus / (num_gpus - generator_gpus)
    # Responses to one prompt may share its prefill.
    generation = forward_seconds(response_length) * num_gpus / (generator_gpus or num_gpus)
    return {"generation_s": generation, "logprob_s": training, "update_s": 3 * training}


def weight_sync_seconds(plan):
    """Return the time in which the trained 16-bit weights reach generators on other nodes."""
    per_node, generator_gpus = plan["cluster.gpus_per_node"], plan.get("rollout.gpus", 0)
    if not generator_gpus or generator_gpus % per_node or "cluster.nvlink_domain" in plan:
        return 0.0
    traffic, size = bounds.MinNicTraffic(plan), bounds.model_size(plan)
    # The nodes of one generator may each receive a part.
    num_bytes = 2 * (size.dense_params + size.expert_params)
    return num_bytes / sum(traffic.node_rates[-generator_gpus // per_node :])
