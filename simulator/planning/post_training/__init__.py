"""What DPO, distillation and RL add to a plan.

Start with `objectives.py`, which says which further models an objective needs. `role_plans.py`
derives their plans, and `rollout_layout.py` the trainer's share of an RL job. The phases of an RL
step are predicted in `prediction/rollout/`.
"""
