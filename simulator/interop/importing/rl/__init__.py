"""Import reinforcement-learning jobs of verl, NeMo-RL, slime, OpenRLHF, TRL and ms-swift.

Start with `importer.py`, which chooses among `verl.py`, `nemo_rl.py`, `slime.py` and `openrlhf.py`.
`grpo_trainer.py` extends the fine-tuning import of TRL and ms-swift. All of them read options by
plan key through `tool_options.py`, and set the shared keys with `plan_keys.py` and `generators.py`.
"""
