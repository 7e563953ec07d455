"""Plans from the launch scripts, configs and logs of training libraries.

Start with `importer`. It collects the job's files (`job_files`), finds the training command
(`launch_command`, with `shell`), and calls the reader of one library: `megatron`, `torchtitan`,
`deepspeed`, `finetuning` or `rl`. Every reader writes values, guesses and warnings to a
`PlanBuilder` (`plan_builder`). Options that no reader has used are reported through
`unread_options`.
"""
