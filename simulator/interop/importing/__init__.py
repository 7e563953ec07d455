"""Plans from the launch scripts, configs and logs of training libraries.

Start with `importer.py`. It collects the job's files (`job_files.py`), finds the training command
(`launch_command.py`, with `shell/`), and calls the reader of one library: `megatron/`,
`torchtitan/`, `deepspeed.py`, `finetuning/` or `rl/`. Every reader writes values, guesses and
warnings to a `PlanBuilder` (`plan_builder.py`). Options that no reader has used are reported
through `unread_options.py`.
"""
