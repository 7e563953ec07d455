"""Translation between plans and the launch files of training libraries.

`importing/` turns a job's scripts, configs and logs into a plan, and `exporting/` does the reverse.
`logs/` holds the readers of training logs. `conventions.py` and `torchtitan_models.py` hold what
both directions must agree on. Start with `importing/importer.py` or `exporting/exporter.py`.
"""
