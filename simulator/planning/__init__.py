"""Plans (TOML job configs): their sections, parsing, validation and serialization.

Start with `plan.py`, the job as the user wrote it, and `resolved_plan.py`, the same job with every
default chosen. `text/` reads and writes the TOML, `sections/` declares its keys, and `rules/`
checks them against each other. `libraries/` has the defaults of training libraries.

The other packages derive what a plan describes: its model (`model_setup/`), its nodes
(`hardware/`), the network between them (`network/`), its dtypes (`precision/`), its objective
(`post_training/`) and the settings that later layers read (`specs/`).
"""
