"""Import the TOML configs, Python recipes and logs of torchtitan.

Start with `importer.py`, which reads the values through `settings.py`. `recipe.py` selects a Python
recipe, and `recipe_source.py` finds its config without running it. `printed_config.py` reads the
config that torchtitan 0.4 prints.
"""
