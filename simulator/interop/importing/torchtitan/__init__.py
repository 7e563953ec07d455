"""Import the TOML configs, Python recipes and logs of torchtitan.

Start with `importer`, which reads the values through `settings`. `recipe` selects a Python recipe,
and `recipe_source` finds its config without running it. `printed_config` reads the config that
torchtitan 0.4 prints.
"""
