"""Translation between plans and the launch files of training libraries.

`importing` turns a job's scripts, configs and logs into a plan, and `exporting` does the reverse.
`logs` holds the readers of training logs. `conventions` and `torchtitan_models` hold what both
directions must agree on. Start with `importing.importer` or `exporting.exporter`.
"""
