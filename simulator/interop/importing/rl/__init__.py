"""Import reinforcement-learning jobs of verl, NeMo-RL, slime, OpenRLHF, TRL and ms-swift.

Start with `importer`, which chooses among `verl`, `nemo_rl`, `slime` and `openrlhf`. `grpo_trainer`
extends the fine-tuning import of TRL and ms-swift. All of them read options by plan key through
`tool_options`, and set the shared keys with `plan_keys` and `generators`.
"""
