"""The bytes that an RL step sends between sites: scoring, updates and the weight sync."""

from __future__ import annotations

from rehearsal.simulator.planning.network.sites import count_sites
from rehearsal.simulator.planning.resolved_plan import ResolvedPlan
from rehearsal.simulator.prediction.post_training_passes import (
    lower_scoring_pass,
    scoring_roles,
    simulate_update,
    trained_roles,
)
from rehearsal.simulator.prediction.results.prediction import Prediction
from rehearsal.simulator.prediction.results.site_traffic import count_step_site_bytes
from rehearsal.simulator.prediction.rollout.generators import get_rollout
from rehearsal.simulator.prediction.rollout.weight_sync import WeightSync
from rehearsal.simulator.timing.site_links import SiteBytes


def count_rl_site_bytes(plan: ResolvedPlan, update: Prediction, sync: WeightSync) -> SiteBytes:
    """Return the bytes of one RL step on each link between sites, given one policy update."""
    trainer = update.job.resolved
    totals = dict(sync.site_bytes)
    if count_sites(trainer.cluster) == 1:
        return totals
    from rehearsal.simulator.prediction.step.site_bytes import count_job_site_bytes  # noqa: PLC0415 - NumPy

    num_updates = get_rollout(plan).num_samples // plan.batch.global_
    steps = [update.known_from]
    if "critic" in trained_roles(trainer):
        steps.append(simulate_update(trainer, "critic").extrapolation)
    parts = [(count_step_site_bytes(step), float(num_updates)) for step in steps]
    for role in scoring_roles(trainer):
        passes = lower_scoring_pass(trainer, role, num_updates * trainer.batch.global_)
        parts += [(count_job_site_bytes(job), weight) for job, weight in passes]
    for site_bytes, weight in parts:
        for key, num_bytes in site_bytes.items():
            totals[key] = totals.get(key, 0.0) + weight * num_bytes
    return totals
